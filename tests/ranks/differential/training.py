"""What runs, loops and their references share: optimizers, and the result to compare."""

import torch

CLIP, EPS, MOMENTUM = 0.3, 0.01, 0.9  # Adam with a small epsilon would amplify rounding errors
RATES = {"sgd": 0.05, "adam": 0.02, "adamw": 0.02}


def make_optimizer(recipe, parameters):
    options = {"lr": RATES[recipe.optimizer], "weight_decay": recipe.weight_decay}
    if recipe.optimizer == "sgd":
        return torch.optim.SGD(parameters, momentum=MOMENTUM, **options)
    kind = torch.optim.Adam if recipe.optimizer == "adam" else torch.optim.AdamW
    return kind(parameters, eps=EPS, **options)


def predict(module, *inputs):
    """Evaluate a module, and leave it in training mode."""
    with torch.no_grad():
        outputs = module.eval()(*inputs)
    module.train()
    return outputs


def result_of(module, x):
    """Return a module's predictions and all tensors and extra state of its `state_dict`."""
    return {"predictions": predict(module, x)} | state_of(module)


def state_of(module):
    result = {}
    for name, value in module.state_dict().items():
        result[name] = torch.tensor([*value.values()]) if isinstance(value, dict) else value.clone()
    return result
