"""A sharded model's initial weights: from `weights=` files, else its parameters, else `init=`."""

import json
import math
import mmap
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from _elastic import launch

from .._model.state import uncompiled
from .._model.units import Unit, Weight
from .._process import reseed, warn

# The share of GPU memory that initial weights may use. Gradients and activations need it later.
MAX_GPU_SHARE = 0.25
SAFETENSORS_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}


def map_safetensors(folder: str | os.PathLike[str]) -> dict[str, Tensor]:
    """Memory-maps the folder's tensors, so that a rank reads only the rows that it uses."""
    paths = sorted(Path(folder).glob("*.safetensors"))
    if not paths:
        raise ValueError(f"weights={os.fspath(folder)!r} is not a folder with safetensors files")
    tensors: dict[str, Tensor] = {}
    for path in paths:
        try:
            with path.open("rb") as file:
                memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
            # The file has 8 bytes of header length, a JSON header, and then the tensors.
            start = 8 + int.from_bytes(memory[:8], "little")
            header = json.loads(memory[8 : min(start, 100 << 20)])
            for name, entry in header.items():
                if name != "__metadata__" and math.prod(entry["shape"]):
                    if name in tensors:
                        raise ValueError(f"another file has {name} too")
                    count, offset = math.prod(entry["shape"]), start + entry["data_offsets"][0]
                    dtype = SAFETENSORS_DTYPES[entry["dtype"]]
                    flat = torch.frombuffer(memory, dtype=dtype, count=count, offset=offset)
                    tensors[name] = flat.view(entry["shape"])
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(f"cannot read {path}: {error!r}") from error
    return tensors


def look_up(files: Mapping[str, Tensor], names: list[str], shape: torch.Size) -> Tensor | None:
    # PEFT renames the parameters of the model that it wraps.
    plain = [name.removeprefix("base_model.model.").replace(".base_layer", "") for name in names]
    name = next((name for name in names + plain if name in files), None)
    if name is not None and files[name].shape != shape:
        raise ValueError(f"weights has {name} as {list(files[name].shape)}, not {list(shape)}")
    return None if name is None else files[name]


def blank(like: Tensor, dtype: torch.dtype, device: torch.device | str) -> Tensor:
    value = math.nan if dtype.is_floating_point else 0
    return torch.full(like.shape, value, dtype=dtype, device=device)


class Sources:
    """Takes the values out of the model's parameters, and puts its buffers on the device."""

    def __init__(
        self,
        units: list[Unit],
        device: torch.device,
        init: Callable[[Any], object] | None,
        folder: str | os.PathLike[str] | None,
    ) -> None:
        self.model, self.units, self.device, self.init = units[0].module, units, device, init
        files = {} if folder is None else map_safetensors(folder)
        weights = [weight for unit in units for weight in unit.weights]
        stored = {weight: look_up(files, weight.names, weight.shape) for weight in weights}
        lacking = [weight for weight in weights if stored[weight] is None]
        on_meta = [weight.name for weight in lacking if weight.parameter.is_meta]
        if files and len(lacking) == len(weights):
            raise ValueError(
                f"weights has none of the model's parameters, such as {lacking[0].name}"
            )
        if on_meta and init is None:
            advice = "weights lacks it: pass init= too" if files else "pass init= or weights="
            raise ValueError(f"{on_meta[0]} is on the meta device, and has no values: {advice}")
        has_meta = any(t.is_meta for t in (*self.model.parameters(), *self.model.buffers()))
        if init is not None and not has_meta:
            raise ValueError("init is for a model on the meta device, and this one has its values")
        if files and lacking and not (launch.current and launch.current.worker):
            warn(f"weights lacks {len(lacking)} parameters, such as {lacking[0].name}")
        self.place_buffers(files)
        self.values: dict[Weight, Tensor] = {}
        for weight in weights:
            own, other = weight.take(device), stored[weight]
            if (values := own if other is None else other) is not None:
                self.values[weight] = values

    def make_room(self) -> None:
        """Moves large values off the GPU, where they would have to fit beside the shards."""
        is_describing = launch.current and not launch.current.worker
        on_gpu = sum(values.nbytes for values in self.values.values() if values.is_cuda)
        if is_describing or self.device.type != "cuda":
            return
        if on_gpu > MAX_GPU_SHARE * torch.cuda.get_device_properties(self.device).total_memory:
            self.values = {weight: values.cpu() for weight, values in self.values.items()}
            torch.cuda.empty_cache()

    def forget_host_values(self) -> None:
        """Frees only CPU values: in a forked process, freeing GPU memory could call CUDA."""
        self.values = {weight: values for weight, values in self.values.items() if values.is_cuda}

    def place_buffers(self, files: Mapping[str, Tensor]) -> None:
        made, stored = {}, {}
        for name, buffer in self.model.named_buffers():
            if (values := look_up(files, [uncompiled(name)], buffer.shape)) is not None:
                stored[name] = values
            elif buffer.is_meta and self.init is None:
                raise ValueError(f"the buffer {name} is on the meta device: pass init= to fill it")
            if buffer.is_meta:
                made[buffer] = blank(buffer, buffer.dtype, self.device)
        for module in self.model.modules():
            module._buffers |= {
                name: made[old] for name, old in module._buffers.items() if old in made
            }
        if self.init is not None:
            self.run_init("buffers", [])
        move_buffers(self.model, self.device)
        for name, buffer in self.model.named_buffers():
            if name in stored:
                buffer.copy_(stored[name])
            elif any(buffer is new for new in made.values()) and buffer.isnan().any():
                raise ValueError(f"init leaves the buffer {name} without values")

    def run_init(self, purpose: int | str, real: list[Weight]) -> dict[Weight, Tensor]:
        """Calls `init` with stand-ins for the parameters. Only the `real` ones have memory."""
        assert self.init is not None
        modules, dtypes = list(self.model.modules()), {w.parameter: w.own_dtype for w in real}
        tables: list[dict[str, Any]] = [module._parameters for module in modules]
        tables += [module._buffers for module in modules if real]
        saved, stand_ins = [table.copy() for table in tables], dict[Tensor, Tensor]()
        for table in tables:
            for name, old in table.items():
                if old is not None and old not in stand_ins:
                    new_device = self.device if old in dtypes else "meta"
                    new = blank(old, dtypes.get(old, old.dtype), new_device)
                    is_parameter = isinstance(old, nn.Parameter)
                    stand_ins[old] = nn.Parameter(new, old.requires_grad) if is_parameter else new
                table[name] = stand_ins.get(old)
        for module in modules:
            # transformers initializes each module only once.
            vars(module).pop("_is_hf_initialized", None)
        try:
            reseed("init", purpose)
            with torch.no_grad():
                self.init(self.model)
            # `init` may have assigned new parameters.
            pairs = zip(saved, tables, strict=True)
            now = {old: table[name] for before, table in pairs for name, old in before.items()}
            return {weight: now[weight.parameter].detach() for weight in real}
        finally:
            for before, table in zip(saved, tables, strict=True):
                table.clear()
                table.update(before)

    def of_unit(self, unit: int) -> dict[Weight, Tensor]:
        """Initial values that cover a unit. `init` is seeded by unit, so all ranks agree."""
        lacking = [weight for weight in self.units[unit].weights if weight not in self.values]
        made = self.run_init(unit, lacking) if lacking and self.init else {}
        for weight, values in made.items():
            if values.is_meta or values.isnan().any():
                raise ValueError(f"init leaves {weight.name} without values: fill it in place")
        return self.values | made


def move_buffers(model: nn.Module, device: torch.device) -> None:
    for buffer in model.buffers():
        buffer.data = buffer.to(device)
