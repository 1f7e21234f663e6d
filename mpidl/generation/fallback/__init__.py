"""What keeps the prompts of the fallback engine, `TransformersEngine`, independent."""
