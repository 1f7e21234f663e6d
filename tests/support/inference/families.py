"""Five kinds of data for the matrix of entrances.

Each family writes its training data. Its `cases` yield (oddity, file, labels, {form: x}).
"""

from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import xarray as xr
from PIL import Image

torch = pytest.importorskip("torch")
N = 8  # new samples
UNITS = {"heat": "K", "rate": "1/s", "wet": "%", "fuel": "-", "y": "W"}
NETS = """
import torch
from torch import nn
import torch.nn.functional as F

def flat(inputs):
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, 8), nn.Tanh(), nn.Linear(8, 1))

def pooled():
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.Tanh(), nn.AdaptiveMaxPool2d(1), nn.Flatten(),
                         nn.Linear(4, 2))

def table(): return flat(6)
def forecast(): return flat(8)
def opened(): return flat(2)
def field(): return nn.Conv2d(3, 1, 3, padding=1)
def images(): return pooled()

class Step(nn.Module):
    x, y = "features", "label"
    def training_step(self, batch):
        value = self.predict_step(batch)["value"]
        return F.mse_loss(value, batch[self.y].float().reshape(value.shape))
    def predict_step(self, batch):
        return {"value": self.net(torch.asinh(batch[self.x].float()))}

class table_step(Step):
    def __init__(self): super().__init__(); self.net = table()
class forecast_step(Step):
    def __init__(self): super().__init__(); self.net = forecast()
class opened_step(Step):
    def __init__(self): super().__init__(); self.net = opened()
class field_step(Step):
    x, y = "t", "q"
    def __init__(self): super().__init__(); self.net = field()
    def predict_step(self, batch):
        return {"value": self.net(batch["t"].float().permute(0, 3, 1, 2) / 10 - 28)[:, 0]}
class images_step(Step):
    def __init__(self): super().__init__(); self.net = pooled()
    def predict_step(self, batch):
        return {"value": self.net(batch["image"].permute(0, 3, 1, 2) / 64 - 2)[:, 1:]}
"""
READER = """
import pandas

def read(path):
    frame = pandas.read_csv(path)
    return frame.assign(heat=frame.heat + 273.15)
"""


def plain_forms(array):
    """Return the forms without names. NaN becomes a mask over a harmless number."""
    masked = np.ma.array(np.nan_to_num(array, nan=0.0), mask=np.isnan(array))
    return {"array": array, "masked": masked, "list": list(masked), "tensor": torch.tensor(array)}


def named_forms(frame, dim="sample"):
    columns = {name: frame[name].to_numpy() for name in frame}
    dataset = xr.Dataset({name: (dim, values) for name, values in columns.items()})
    return {"DataFrame": frame, "dict": columns, "Dataset": dataset}


class Table:
    shard = "--label y --missing mean --missing-value wet=-999"
    builtin, label, log = 'name = "mlp"\nhidden = [8]', "y", '["rate"]'

    def make(self, n, seed):
        rng = np.random.default_rng(seed)
        frame = pd.DataFrame(
            {
                "heat": rng.uniform(280, 320, n).round(2),
                "rate": (10 ** rng.uniform(-4, 1, n)).round(7),
                "wet": rng.uniform(10, 90, n).round(1),
                "fuel": np.resize(["coal", "gas", "oil"], n),
            }
        )
        y = frame.heat / 10 + np.log10(frame.rate) + frame.wet / 20 + 3 * (frame.fuel == "gas")
        return frame.assign(y=y.round(3))

    def write(self, frame, name, units):
        head, _, rows = frame.to_csv(index=False).partition("\n")
        Path(name).write_text(f"{head}\n{','.join(f'[{units[c]}]' for c in frame)}\n{rows}")
        return name

    def training(self):
        frame = self.make(120, 0)
        frame.loc[::9, "wet"], frame.loc[1::11, "wet"] = np.nan, -999
        return self.write(frame, "train.csv", UNITS)

    def cases(self):
        new = self.make(N, 1)
        odd = {
            "clean": new,
            "order": new[["wet", "fuel", "y", "rate", "heat"]],
            "category": new.replace({"fuel": {"gas": "Gas"}}),
            "units": new,
            "far": new.assign(heat=new.heat * 10),
            "masked": new.assign(wet=new.wet.mask(new.index < 3)),
            "marker": new.assign(wet=new.wet.mask(new.index < 3, -999)),
        }
        for name, frame in odd.items():
            units = UNITS | ({"heat": "degC"} if name == "units" else {})
            x = frame.drop(columns="y")
            forms = named_forms(x)
            for column in x:
                forms["Dataset"][column].attrs["units"] = units[column]
            if name == "units":
                forms = {"Dataset": forms["Dataset"]}
            if name in ("clean", "far", "masked"):
                flags = [x.fuel == word for word in ("coal", "gas", "oil")]
                forms |= plain_forms(np.column_stack([x.heat, x.rate, x.wet, *flags]))
            yield name, self.write(frame, f"{name}.csv", units), frame.y.to_numpy(), forms


class Forecast:
    shard = "--label level --frames 4 --ahead 1 --missing mean"
    builtin, label, log = 'name = "mlp"\nhidden = [8]', "level", ""

    def make(self, n, seed):
        rng = np.random.default_rng(seed)
        times = pd.date_range(f"202{seed}-01-01", periods=n, freq="h").strftime("%Y-%m-%d %H:%M")
        level = 5 + np.sin(np.arange(n) / 2) + rng.normal(0, 0.1, n)
        return pd.DataFrame(
            {"time": times, "level": level.round(3), "wind": rng.uniform(1, 9, n).round(2)}
        )

    def training(self):
        frame = self.make(120, 0)
        frame.loc[::13, "wind"] = np.nan
        frame.to_csv("train.csv", index=False)
        return "train.csv"

    def cut(self, column):
        return np.stack([column[i : i + 4] for i in range(N)])

    def cases(self):
        new = self.make(N + 4, 1)
        odd = {
            "clean": new,
            "order": new[["wind", "level", "time"]],
            "reversed": new[::-1].reset_index(drop=True),
            "far": new.assign(wind=new.wind * 100),
            "masked": new.assign(wind=new.wind.mask(new.index == 2)),
        }
        for name, frame in odd.items():
            frame.to_csv(f"{name}.csv", index=False)
            forms = {"DataFrame": frame}
            if name != "reversed":
                forms["dict"] = {c: self.cut(frame[c]) for c in frame if c != "time"}
            if name in ("clean", "far", "masked"):
                forms |= plain_forms(
                    np.stack([self.cut(frame.wind), self.cut(frame.level)], axis=-1)
                )  # as stored
            yield name, f"{name}.csv", new.level.to_numpy()[4:], forms


class Field:
    shard = "--feature t --label q --missing mean"
    builtin, label, log = 'name = "fno"\nwidth = 4\nmodes = 2', "q", ""

    def make(self, n, seed):
        t = np.random.default_rng(seed).normal(280, 10, (n, 3, 8, 8)).astype("float32")
        coords = {
            "time": np.arange(n),
            "lev": [850.0, 500, 200],
            "lat": np.arange(8.0),
            "lon": 20 + np.arange(8.0),
        }
        return xr.Dataset(
            {
                "t": (("time", "lev", "lat", "lon"), t, {"units": "K"}),
                "q": (("time", "lat", "lon"), (t[:, 0] - t[:, 2]) / 10, {"units": "mm"}),
            },
            coords,
        )

    def training(self):
        data = self.make(30, 0)
        data.t[::4, 0, 1, 2] = np.nan
        data.to_netcdf("train.nc", engine="h5netcdf")
        return "train.nc"

    def cases(self):
        new = self.make(N, 1)
        odd = {
            "clean": new,
            "transposed": new.transpose("time", "lev", "lon", "lat"),
            "reversed": new.isel(lev=slice(None, None, -1)),
            "units": new.assign(t=(new.t - 273.15).assign_attrs(units="degC")),
            "masked": new.assign(t=new.t.where(new.lat > 1).assign_attrs(units="K")),
        }
        for name, data in odd.items():
            data.to_netcdf(f"{name}.nc", engine="h5netcdf")
            last = data.t.transpose("time", ..., "lev")
            forms = {"Dataset": data[["t"]], "DataArray": data.t, "dict": {"t": last}}
            if name in ("clean", "masked"):
                forms |= plain_forms(last.values) | {"tensor": torch.tensor(data.t.values)}
            yield name, f"{name}.nc", data.q, forms


class Images:
    shard = "--size 8"
    builtin, label, log = 'name = "mlp"\nhidden = [8]', None, ""

    def write(self, folder, n, size, mode="RGB"):
        rng = np.random.default_rng(n)
        pictures = []
        for kind, period in (("coarse", 16), ("fine", 6)):
            Path(folder, kind).mkdir(parents=True, exist_ok=True)
            for number in range(n // 2):
                wave = np.sin(2 * np.pi * np.arange(size) / period + rng.uniform(0, 6))
                pixels = (
                    127 + wave[None, :, None] * [100, 60, 20] + rng.normal(0, 5, (size, size, 3))
                )
                pictures.append(Image.fromarray(pixels.clip(0, 255).astype("uint8")).convert(mode))
                pictures[-1].save(f"{folder}/{kind}/{number}.png")
        return np.stack([np.asarray(picture) for picture in pictures])

    def training(self):
        self.write("train", 30, 24)
        return "train"

    def cases(self):
        for name, size, mode in (("clean", 8, "RGB"), ("larger", 24, "RGB"), ("gray", 8, "L")):
            array = self.write(name, N, size, mode)
            forms = {"array": array, "list": list(array)}
            if mode == "RGB":
                forms["tensor"] = torch.tensor(array).permute(0, 3, 1, 2)
            yield name, name, np.repeat(["coarse", "fine"], N // 2), forms


class Opened:
    shard = "--label y --open reader.py:read"
    builtin, label, log = 'name = "mlp"\nhidden = [8]', "y", ""

    def make(self, n, seed):
        heat, wind = np.random.default_rng(seed).uniform(0, 30, (2, n)).round(2)
        return pd.DataFrame({"heat": heat, "wind": wind, "y": (heat + wind) / 10})

    def training(self):
        Path("reader.py").write_text(READER)
        self.make(120, 0).to_csv("train.csv", index=False)
        return "train.csv"

    def cases(self):
        new = self.make(N, 1)
        for name, frame in {"clean": new, "far": new.assign(wind=new.wind * 100)}.items():
            frame.to_csv(f"{name}.csv", index=False)
            x = frame.assign(heat=frame.heat + 273.15).drop(columns="y")  # the function's result
            yield name, f"{name}.csv", frame.y.to_numpy(), named_forms(x) | {"array": x.to_numpy()}


FAMILIES = {cls.__name__.lower(): cls() for cls in (Table, Forecast, Field, Images, Opened)}
