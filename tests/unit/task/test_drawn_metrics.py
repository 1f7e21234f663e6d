"""Each metric equals scikit-learn on degenerate data: absent classes, ties and missing targets."""

import math

import numpy as np
import pytest

from mpidl.task import Evaluation, FieldSpec, InputSpec, Scored, TargetSpec, metrics
from mpidl.task.classification import Multilabel
from tests.support.tasks import X, losses

sk = pytest.importorskip("sklearn.metrics")
seeds = pytest.mark.parametrize("seed", range(8))


def accumulate(metric, outputs, targets, rng):
    sums = np.zeros(metric.size)
    for rows in np.split(np.arange(len(targets)), np.sort(rng.integers(0, len(targets), 3))):
        if len(rows):
            metric.add(sums, Scored(outputs[rows], targets[rows], losses(len(rows)), {}))
    return sums


@seeds
def test_classes(seed):
    rng = np.random.default_rng(seed)
    classes = np.arange(2 + seed)
    targets = rng.choice([-1, *rng.choice(classes, 3)], (1 + seed, 5))
    targets[0, 0] = classes[-1]
    outputs = rng.integers(0, 3, (*targets.shape, len(classes))) * (rng.random(len(classes)) < 0.6)
    known = targets >= 0
    pair = true, predicted = targets[known], outputs.argmax(axis=-1)[known]
    plain = metrics.ConfusionMatrix(len(classes))
    regions = metrics.ConfusionMatrix(len(classes), regions=True)
    sums = accumulate(plain, outputs, targets, rng)
    each = {"labels": classes, "average": None, "zero_division": 0}
    precision, recall, f1, counts = sk.precision_recall_fscore_support(*pair, **each)
    iou = sk.jaccard_score(*pair, **each)
    occurring = np.union1d(*pair)
    assert plain.values(sums) == pytest.approx({"macro_f1": f1[occurring].mean()})
    expected = {"mean_iou": iou[occurring].mean(), "pixel_accuracy": np.mean(true == predicted)}
    assert regions.values(sums) == pytest.approx(expected)
    assert plain.present(sums) == known.mean()
    matrix = sk.confusion_matrix(*pair, labels=classes)
    expected = {"confusion_matrix": matrix, "recall": recall, "precision": precision}
    np.testing.assert_equal(plain.details(sums), expected)
    np.testing.assert_equal(regions.details(sums), expected | {"iou": iou})
    shares = counts[counts > 0] / len(true)
    expected = {"accuracy": shares @ shares, "macro_f1": shares.mean()}
    assert plain._expect_by_chance(sums) == pytest.approx(expected)
    expected = {"pixel_accuracy": shares @ shares, "mean_iou": np.mean(shares / (2 - shares))}
    assert regions._expect_by_chance(sums) == pytest.approx(expected)
    ranking = np.argsort(-outputs[known], kind="stable")
    for k in (1, 2, 9):
        top = metrics.TopKAccuracy(k)
        hits = (ranking[:, :k] == true[:, None]).any(axis=1)
        assert top.values(accumulate(top, outputs[known], true, rng)) == {f"top_{k}": hits.mean()}


@seeds
def test_several_labels(seed):
    rng = np.random.default_rng(seed)
    shape = 1 + 2 * seed, 2 + seed % 3
    threshold = [0.5, 0.2, 0.8][seed % 3]
    targets = (rng.random(shape) < rng.choice([0, 0.5, 1], shape[1])).astype(int)
    outputs = rng.integers(-2, 3, shape) + rng.choice([0.0, -9], shape[1])
    predicted = 1 / (1 + np.exp(-outputs)) > threshold
    spec = InputSpec("multilabel", X, TargetSpec((FieldSpec("y", shape[1:]),), shape=shape[1:]))
    task = Multilabel(Multilabel.Options(threshold=threshold), spec)
    assert (task.predictions(outputs)["label"] == predicted).all()
    (metric,) = task.metrics
    sums = accumulate(metric, outputs, targets, rng)

    def score(*pair):
        return {
            f"{k}_f1": sk.f1_score(*pair, average=k, zero_division=0) for k in ("macro", "micro")
        }

    exact = {"exact_match": (targets == predicted).all(axis=1).mean()}
    assert metric.values(sums) == pytest.approx(score(targets, predicted) | exact)
    all_pairs = np.repeat(targets, len(targets), axis=0), np.tile(targets, (len(targets), 1))
    assert metric._expect_by_chance(sums) == pytest.approx(score(*all_pairs))


@seeds
def test_fields_with_weights_and_missing_values(seed, monkeypatch):
    rng = np.random.default_rng(seed)
    monkeypatch.setattr(metrics, "LISTED", 3)
    names = list("abcd"[: 1 + seed % 4])
    outputs, targets = rng.normal(0.3, 0.1, (2, 3 + seed, 4, len(names)))
    targets[1:][rng.random(targets[1:].shape) < rng.choice([0, 0.4, 0.8])] = np.nan
    targets[-2:].flat[1:] = np.nan  # one sample has a single target, and one has none
    metric = metrics.RegressionErrors(len(names), rng.random(len(names)), names)
    weights = 1.0 * ~np.isnan(targets)
    if seed >= 4:
        metric.weights = rng.random((4, 1))
        weights *= metric.weights
    sums = accumulate(metric, outputs, targets, rng)
    true = np.nan_to_num(targets)
    errors = outputs - true
    columns = zip(
        *(each.reshape(-1, len(names)).T for each in (true, outputs, weights)), strict=True
    )
    r2 = [sk.r2_score(*pair, sample_weight=weight) for *pair, weight in columns]
    size, norm = ((weights * each**2).sum(axis=(1, 2)) ** 0.5 for each in (errors, true))
    expected = {
        "rmse": np.average(errors**2, weights=weights) ** 0.5,
        "mae": np.average(abs(errors), weights=weights),
        "relative_l2": np.mean(size[norm > 0] / norm[norm > 0]),
        "r2": np.mean(r2),
    }
    for index, name in enumerate(names * (len(names) in (2, 3))):
        expected[f"rmse[{name}]"] = np.average(errors**2, (0, 1), weights)[index] ** 0.5
        expected[f"r2[{name}]"] = r2[index]
    assert metric.values(sums) == pytest.approx(expected)
    assert metric.present(sums) == pytest.approx(weights.mean())


def test_constant_targets_have_no_r2(rng):
    metric = metrics.RegressionErrors(1, np.zeros(1), ["a"])
    values = metric.values(accumulate(metric, np.ones((3, 1)), np.zeros((3, 1)), rng))
    expected = {"rmse": 1, "mae": 1, "relative_l2": 0, "samples": 3}
    assert Evaluation(math.nan, 3, values).record() == expected


def test_names_determine_the_direction_and_the_format():
    larger = ["accuracy", "top_5", "val/Acc1", "valAccuracy", "mIoU", "r2[loss]", "macro_f1"]
    smaller = ["loss", "dice_loss", "rmse[accuracy]", "relative_l2", "top_1_error", "perplexity"]
    names = [*larger, *smaller, "acceleration", "gapless", "heatmap"]
    assert list(filter(metrics.is_larger_better, names)) == larger
    assert list(filter(metrics.has_known_direction, names)) == larger + smaller
    values = {"mean_iou": 0.5, "top_2": 1, "r2": 0.25, "r2[a]": 0}
    text = "mean iou 50.00 %, top 2 100.00 %, r2 0.25"
    assert Evaluation(math.nan, 1, values).describe() == text
    assert Evaluation(2, 1, values).describe() == f"{text}, loss 2.0000"
    assert Evaluation(math.nan, 1).describe() == "loss nan"
