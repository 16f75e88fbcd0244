"""An optimizer that creates its state in its first step as a tensor subclass, as torchao's do."""

import torch


class Quantized(torch.Tensor):
    def __new__(cls, codes, scale, levels):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)

    def __init__(self, codes, scale, levels):
        self.codes, self.scale, self.levels = codes, scale, levels

    def __tensor_flatten__(self):
        return ["codes", "scale"], [self.levels]

    @classmethod
    def __tensor_unflatten__(cls, inner, context, size, stride):
        return cls(inner["codes"], inner["scale"], *context)

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        raise NotImplementedError(function)


torch.serialization.add_safe_globals([Quantized])


class QuantizedMomentum(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in group["params"]:
                momentum = parameter.grad.contiguous()
                if (old := self.state[parameter].get("momentum")) is not None:
                    momentum = momentum + 0.9 * old.codes * old.scale / old.levels
                parameter -= group["lr"] * momentum
                scale = momentum.abs().max()
                codes = (momentum / scale * 100).to(torch.int8)
                self.state[parameter]["momentum"] = Quantized(codes, scale, 100)
