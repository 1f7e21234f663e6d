"""Simple predictors that a trained model should beat: constants, persistence, a linear model."""
