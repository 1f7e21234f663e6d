"""A custom layer and a subclass of a built-in layer, also with sharded parameters."""

from _common import fleet_loop, report

from mpidl.nn import Dense, Layer, ParameterSpec


class Scale(Layer):
    kind = "scale"

    def output_shape(self, shape):
        return shape

    def declare(self, shape):
        return [ParameterSpec("weight", (shape[-1],), "ones")]

    def forward(self, x, *, train):
        def backward(dy):
            self.gradient("weight")[...] = (dy * x).sum(axis=0)
            return dy * self.value("weight")

        return x * self.value("weight"), backward


class HalvedDense(Dense):
    def forward(self, x, *, train):
        y, backward = super().forward(x, train=train)
        return y / 2, lambda dy: backward(dy / 2)


report(
    allreduce=fleet_loop("allreduce", layers=[Dense(5), Scale(), HalvedDense(3)]),
    zero=fleet_loop("zero", layers=[Dense(5), Scale(), HalvedDense(3)], stage=3),
)
