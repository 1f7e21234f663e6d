"""Fixed random numbers: the same for any split of a batch, and distributed like the real ones."""

import pytest

from mpidl import step

torch = pytest.importorskip("torch")

from torch.nn import functional  # noqa: E402

from mpidl.check.pytorch.randomness import FixedRandomness  # noqa: E402

pytestmark = pytest.mark.slow

X = torch.linspace(0.1, 0.9, 8 * 3 * 4 * 4).view(8, 3, 4, 4)
LSTM = torch.nn.LSTM(4, 4, 2, dropout=0.5)
DRAWS = {
    "dropout": lambda x: functional.dropout(x, 0.5),
    "channel dropout": lambda x: functional.dropout2d(x, 0.5),
    "fused dropout": lambda x: torch.native_dropout(x, 0.5, True)[0],
    "attention": lambda x: functional.scaled_dot_product_attention(x, x, x, dropout_p=0.5),
    "gumbel": functional.gumbel_softmax,
    "time first": lambda x: LSTM(x[:, 0].transpose(0, 1))[0].transpose(0, 1),
    "normal": lambda x: torch.normal(x, 2.0),
    "bernoulli": torch.bernoulli,
    "shared, of a part's size": lambda x: x + torch.rand(4) + torch.randperm(4),
    "flattened": lambda x: torch.randn_like(x.flatten(0, 1)).view(x.shape),
    "per sample": lambda x: torch.randint(3, 99, (len(x),)) + torch.empty(len(x)).uniform_(-1, 2),
}


def run(draw, rows, mode, number=0):
    with step.activate(step.StepContext(number, samples=rows)), mode:
        return draw(X[rows])


def calibrate(draw):
    mode = FixedRandomness()
    for rows in (range(8), range(4)):
        run(draw, list(rows), mode)
    return mode.summarize()


@pytest.mark.parametrize("name", DRAWS)
def test_parts_of_a_batch_get_the_numbers_of_the_whole(name):
    randomness = calibrate(DRAWS[name])
    assert randomness.replaceable and not randomness.others and not randomness.constant
    mode = FixedRandomness(randomness.axes)
    parts = [run(DRAWS[name], rows, mode) for rows in ([0, 1, 2, 3], [4], [5, 6, 7])]
    torch.testing.assert_close(torch.cat(parts), run(DRAWS[name], list(range(8)), mode))


def test_masks_have_their_rate_and_differ_by_sample_line_and_step():
    def draw(x):
        first = torch.rand(len(x), 2000) < 0.15
        return torch.stack([first, torch.bernoulli(torch.full((len(x), 2000), 0.15)) > 0])

    mode = FixedRandomness(calibrate(draw).axes)
    masks = torch.cat([run(draw, [3, 5], mode, number) for number in (0, 1)]).flatten(0, 1)
    assert (masks.float().mean(1) - 0.15).abs().max() < 0.03
    assert len(masks.unique(dim=0)) == 8


def test_draws_that_cannot_be_fixed_per_sample_are_named():
    assert calibrate(lambda x: torch.multinomial(x[0, 0], 1)).others == ("torch.multinomial",)
    (site,) = calibrate(lambda x: torch.rand(3 * len(x), 1)).constant
    assert "torch.rand" in site
