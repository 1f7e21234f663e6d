"""A backward pass follows an evaluation pass whose output was changed in place."""

from _common import make_model, report, samples, summarize


def gradients(copies):
    model = make_model()
    residual, backward = model.forward(samples(8, 0)[0])
    residual -= samples(8, 1)[0][:, :3]
    backward(residual.copy() if copies else residual)
    return [float((model.parameters.gradients**2).sum()), summarize(residual)]


report(in_place=gradients(False), copied=gradients(True))
