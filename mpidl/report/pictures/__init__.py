"""Pictures of a model's predictions beside the truth, for the report and `evaluate --plot`."""
