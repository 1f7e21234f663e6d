"""Trains a recipe in a loop for one process, with and without `use_all_ranks`."""

import io

import numpy as np
import torch
from torch.nn.functional import mse_loss
from torch.optim.swa_utils import update_bn
from torch.utils.data import DataLoader, TensorDataset

import mpidl.torch as hvd
from mpidl.torch.resume import sources
from tests.ranks.differential import modules, training
from tests.ranks.differential.recipes import make_data

EPOCHS, STAGE_EPOCH = 3, 1


def train(recipe, context, folder, say):
    """Return this rank's result and that of the reference."""
    saved = context.on_root(lambda: _train_reference(recipe), "training the reference", bytes)
    expected = torch.load(io.BytesIO(saved), weights_only=True)
    loop = Loop(recipe, context.rank).distribute()
    if recipe.resume_at:
        state = loop.state(folder)
        loop.train(0, recipe.resume_at)
        state.commit()
        loop.end()
        del state  # it locks the folder
        loop = Loop(recipe, context.size + context.rank).distribute()
        if recipe.resume_at > STAGE_EPOCH:
            loop.begin_second_stage()
        assert loop.state(folder).restore()
    loop.train(recipe.resume_at, EPOCHS)
    actual = loop.finish()
    loop.end()
    return actual, expected


def _train_reference(recipe):
    loop, file = Loop(recipe, 0), io.BytesIO()
    loop.train(0, EPOCHS)
    torch.save(loop.finish(), file)
    return file.getvalue()


class Loop:
    """A user's training program. Each `instance` has other initial weights and random buffers."""

    def __init__(self, recipe, instance):
        self.recipe = recipe
        seed = recipe.seed + 10**6 * instance
        np.random.seed(seed)  # noqa: NPY002
        self.module = module = modules.Net(**recipe.module_options() | {"seed": seed})
        module.stem.requires_grad_(recipe.freezing != "unfreeze")
        groups = [[*module.head.parameters()], [*module.blocks.parameters()]]
        if recipe.freezing != "add group":
            groups[1] += module.stem.parameters()
        if "two optimizers" not in recipe.extras or not groups[1]:
            groups = [groups[0] + groups[1]]
        self.optimizers = [training.make_optimizer(recipe, group) for group in groups]
        gamma = 0.5 if "scheduler" in recipe.extras else 1.0
        self.scheduler = torch.optim.lr_scheduler.MultiStepLR(self.optimizers[0], [2, 5], gamma)
        is_scaled = recipe.step in ("scaler", "overflow")
        self.scaler = torch.amp.GradScaler("cpu", growth_interval=2, enabled=is_scaled)
        if "step hook" in recipe.extras:
            self.optimizers[0].register_step_post_hook(lambda *_: module.head.weight.data.mul_(0.9))
        self.x, y = make_data(recipe.samples)
        dataset = TensorDataset(self.x, y.double() if recipe.double else y)
        generator = torch.Generator().manual_seed(recipe.seed)
        self.loader = DataLoader(dataset, recipe.batch, recipe.shuffle, generator=generator)

    def distribute(self):
        overlap = self.recipe.overlap
        options = {} if overlap == "off" else {"overlap": overlap, "bucket_mib": 5e-5}
        self.loader = hvd.use_all_ranks(
            self.module, self.optimizers[0], self.loader, quiet=False, **options
        )
        return self

    def state(self, folder):
        parts = {f"optimizer{index}": optimizer for index, optimizer in enumerate(self.optimizers)}
        parts |= {"model": self.module, "scheduler": self.scheduler, "scaler": self.scaler}
        return hvd.State(folder / f"loop-{self.recipe.seed}", **parts)

    def begin_second_stage(self):
        self.module.stem.requires_grad_(self.recipe.freezing != "freeze")
        if self.recipe.freezing == "add group":
            self.optimizers[0].add_param_group({"params": self.module.stem.parameters()})

    def train(self, first, last):
        for epoch in range(first, last):
            if epoch == STAGE_EPOCH:
                self.begin_second_stage()
            self.module.zero_grad()
            for index, (x, y) in enumerate(self.loader):
                self._take_batch(x, y, epoch, index)
            if self.recipe.evaluates:
                training.predict(self.module, self.x)

    def end(self):
        """Forget the loader as the end of the process would; `State` would still save it."""
        sources._loaders[:] = [held for held in sources._loaders if held() is not self.loader]

    def finish(self):
        if "update_bn" in self.recipe.extras:
            update_bn(self.loader, self.module)
        return training.result_of(self.module, self.x)

    def _take_batch(self, x, y, epoch, index):
        step, (first, *others) = self.recipe.step, self.optimizers
        if step == "closure":
            first.step(lambda: self._edit_gradients(self._backward(x, y, epoch)))
        else:
            self._backward(x, y, epoch)
            if step == "accumulate" and index % 2 == 0 and index + 1 < len(self.loader):
                return
            if step == "discard" and index == 1:
                self._zero_grad()
                return
            self._edit_gradients()
            self.scaler.step(first)
        for optimizer in others:
            if _gradients(optimizer):  # a scaler rejects an optimizer without any
                self.scaler.step(optimizer)
        self.scaler.update()
        self.scheduler.step()
        self._zero_grad()

    def _zero_grad(self):
        # Zeros, unlike None, keep an idle parameter moving; no checkpoint holds that difference,
        # so each epoch starts with None.
        for optimizer in self.optimizers:
            optimizer.zero_grad(set_to_none="keep zeros" not in self.recipe.extras)

    def _backward(self, x, y, epoch):
        step = self.recipe.step
        outputs = self.module(x.requires_grad_(step == "penalty"))
        if step == "overflow" and epoch == 1:  # in one sample, and so on one rank
            y = y.masked_fill((x == self.x[0]).all(1, keepdim=True), torch.inf)
        loss = mse_loss(outputs, y)
        if step == "penalty":
            (slope,) = torch.autograd.grad(outputs.sum(), x, create_graph=True)
            loss = loss + 0.1 * slope.square().mean()
        if step == "two losses":
            (0.1 * outputs.cos().mean()).backward(retain_graph=True)
        if "regularizer" in self.recipe.extras:
            loss = loss + 0.1 * self.module.head.weight.square().sum()
        self.scaler.scale(loss).backward()
        return loss

    def _edit_gradients(self, loss=None):
        edit = self.recipe.gradients
        if edit == "untouched":
            return loss
        for optimizer in filter(_gradients, self.optimizers):
            self.scaler.unscale_(optimizer)
            parameters = _gradients(optimizer)
            if edit == "clip norm":
                torch.nn.utils.clip_grad_norm_(parameters, training.CLIP)
            elif edit == "clip value":
                torch.nn.utils.clip_grad_value_(parameters, training.CLIP / 5)
            for parameter in parameters:
                if edit == "replace":
                    parameter.grad = parameter.grad / (1 + parameter.grad.abs())
                elif edit == "add decay":
                    parameter.grad.add_(parameter.detach(), alpha=0.1)
        return loss


def _gradients(optimizer):
    """Return the parameters of an optimizer that have a gradient."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    return [parameter for parameter in parameters if parameter.grad is not None]
