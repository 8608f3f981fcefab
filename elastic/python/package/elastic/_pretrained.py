"""Loads a language model of transformers for training. It imports transformers only when used."""

import functools
import itertools
import json
import os
import shutil
import signal
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from _elastic import launch, native

from ._examples import Examples, examples_of
from ._hf.tiled_loss import tile_loss
from ._model import answers, merged
from ._model.converted import map_converted_weights
from ._model.description import REVISION, describe, samples
from ._model.dry_run import empty_model
from ._model.tokenizer import describe_tokenizer
from ._process import device, warn

PROCESSOR_FILES = ("processor", "preprocessor", "video_preprocessor")
CONFIGURATIONS = ("config.json", "adapter_config.json")


class Pretrained:
    """A causal language model of transformers, in the class that it was published as.

    Args:
        name: A model on the Hugging Face hub, or a folder. Its own code is never run. A folder with
            an adapter is first merged into `base-DIGEST` in the job's dump folder.
        revision: Its branch, tag or commit.
        cache_folder: Where weights are kept that transformers converts as it loads them, such as
            experts. The default is `elastic` under `XDG_CACHE_HOME` or `~/.cache`.

    Attributes:
        tokenizer: The model's tokenizer, with its chat template and a padding token.
        context_length: The most tokens that the model takes, or `None` if it does not say.

    Example:
        ```python
        source = elastic.Pretrained("model")
        ```
    """

    def __init__(
        self, name: str, *, revision: str | None = None, cache_folder: str | None = None
    ) -> None:
        import transformers

        library: Any = transformers
        vocabulary = name
        if merged.is_adapter(name):
            name, revision = merged.with_weights(name)
            vocabulary = vocabulary if Path(vocabulary, "tokenizer.json").exists() else name
        self._name = name
        self._revision = revision
        self._cache_folder = cache_folder
        self._is_from_scratch = False
        options: dict[str, Any] = {"revision": revision, "trust_remote_code": False}
        stored, _ = library.PretrainedConfig.get_config_dict(name, revision=revision)
        if (kind := stored.get("model_type")) and kind not in library.CONFIG_MAPPING:
            raise ValueError(
                f"transformers {library.__version__} has no model type {kind!r}, and a model's own "
                "code is never run: try a newer transformers, or write a script with elastic.hf"
            )
        self._quantization = (stored.get("quantization_config") or {}).get("quant_method")
        if self._quantization not in (None, "fp8", "bitsandbytes"):
            raise ValueError(
                f"{name} is already quantized with {self._quantization}: give the unquantized model"
            )
        self._config = library.AutoConfig.from_pretrained(name, **options)
        text = self._config.get_text_config()
        self.context_length: int | None = getattr(text, "max_position_embeddings", None)
        self._class = published_class(self._config, library)
        with torch.device("meta"):
            self._skeleton = self._class._from_config(self._config)
        # The tokenizers of mistral-common have no chat template.
        options |= {"mistral_format": False} | (
            {} if vocabulary == name else {"config": self._config}
        )
        tokenizer = library.AutoTokenizer.from_pretrained(vocabulary, **options)
        # Without its files, transformers makes a tokenizer that has no words.
        if len(tokenizer) <= len(tokenizer.added_tokens_decoder) + 1:
            raise ValueError(f"{name} has no tokenizer: add the model's tokenizer.json")
        tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
        if not tokenizer.chat_template and (file := self._file("chat_template.json")):
            tokenizer.chat_template = json.loads(file.read_bytes()).get("chat_template")
        self.tokenizer = tokenizer
        files = (self._file(f"{kind}_config.json") for kind in PROCESSOR_FILES)
        self._processor = {file.name: file.read_bytes() for file in files if file}

    def load(
        self,
        *,
        quantize: str = "none",
        compute_dtype: torch.dtype = torch.bfloat16,
        activation_checkpointing: bool | None = None,
        from_scratch: bool = False,
    ) -> Any:
        """Maps the weights in their files' dtype, and freezes all but the text model.

        Under `elastic plan`, it reads no weights, and their values are undefined.

        Args:
            quantize: `"nf4"` or `"nf4-dq"` quantizes the linear layers with bitsandbytes instead,
                onto `elastic.device()`. Such a model cannot be sharded.
            compute_dtype: The dtype in which a quantized model computes.
            activation_checkpointing: Whether to recompute each layer in the backward pass. By
                default, a model does if it can.
            from_scratch: Whether to create random weights in float32 instead.

        Example:
            ```python
            model = source.load()
            ```
        """
        options = self._loading_options(quantize, compute_dtype)
        self._is_from_scratch = from_scratch
        if from_scratch and quantize != "none":
            raise ValueError(f"quantize={quantize!r} needs pretrained weights, not random ones")
        if launch.current and launch.current.is_dry_run:
            launch.current.has_weights = False
            quantized = self._default_targets() if "device_map" in options else []
            model = empty_model(self._skeleton, compute_dtype, quantized)
        elif from_scratch:
            model = self._class._from_config(self._config, dtype=torch.float32)
        else:
            if launch.current and launch.current.is_finetune and not launch.current.worker:
                # Python's handler would make Ctrl-C wait for the end of the download.
                signal.signal(signal.SIGINT, signal.SIG_DFL)
                # transformers would report an outage of the hub as a missing file.
                native.download(self._name, self._revision)
            with map_converted_weights(self._file("config.json"), self._cache_folder):
                model, report = self._class.from_pretrained(
                    self._name, revision=self._revision, output_loading_info=True, **options
                )
            if missing := report["missing_keys"]:
                raise ValueError(
                    f"{self._name} lacks {len(missing)} weights of a {self._class.__name__}, such "
                    f"as {min(missing)}: check that its config.json belongs to its weight files"
                )
        if not os.path.isdir(self._name) and (file := self._file("config.json")):
            setattr(model, REVISION, file.parent.name)
        for parameter in set(model.parameters()) - text_parameters(model):
            parameter.requires_grad_(False)
        if activation_checkpointing is None:
            activation_checkpointing = model.supports_gradient_checkpointing
        if activation_checkpointing:
            # The method's name depends on the version of transformers.
            enable = getattr(model, "activation_checkpointing_enable", None)
            (enable or model.gradient_checkpointing_enable)({"use_reentrant": False})
        return model

    def processor(self) -> Any:
        """Loads the model's processor of images, and gives its chat template to `tokenizer`.

        Example:
            ```python
            processor = elastic.Pretrained("vision-model").processor()
            ```
        """
        import transformers

        library: Any = transformers
        if self._config.get_text_config() is self._config or not self._processor:
            raise ValueError(f"{self._name} has no processor for images: turn sft.images off")
        try:
            options = {"revision": self._revision, "trust_remote_code": False}
            processor = library.AutoProcessor.from_pretrained(self._name, **options)
        except ImportError as error:
            raise ValueError(f"images need pillow and torchvision: {error}") from None
        self.tokenizer.chat_template = processor.chat_template or self.tokenizer.chat_template
        if not self.tokenizer.chat_template:
            raise ValueError(f"{self._name} has no chat template for images: use its chat model")
        processor.tokenizer = self.tokenizer
        return processor

    def lora_targets(self, names: Iterable[str] = ("all-linear",)) -> list[str]:
        """Selects linear layers of the text model, for the `target_modules` of PEFT.

        Args:
            names: The ends of the layers' names. `"all-linear"` leaves out the output head,
                routers, routed experts, and the layers whose weights Mamba's kernels read directly.

        Example:
            ```python
            target_modules = source.lora_targets(["q_proj", "v_proj"])
            ```
        """
        layers = linear_layers(self._skeleton)
        targets = []
        for name in names:
            named = [layer for layer in layers if f".{layer}".endswith(f".{name}")]
            if name == "all-linear":
                named = self._default_targets()
            if not named:
                choices = ", ".join(sorted({layer.rpartition(".")[2] for layer in layers}))
                raise ValueError(
                    f"{self._name} has no layer {name!r} that LoRA can adapt: set the targets "
                    f"(lora.target_modules) to all-linear, or to some of {choices}"
                )
            targets += named
        return sorted(set(targets))

    def lora_tokens(self, indices: str) -> dict[str, list[int]] | None:
        """Selects rows of the embedding and the output head, for PEFT's `trainable_token_indices`.

        Args:
            indices: Token ids and Python slices, as in `lora.trainable_token_indices`. An empty
                text selects none.

        Example:
            ```python
            trainable_token_indices = source.lora_tokens("2,100:104")
            ```
        """
        if not indices:
            return None
        embedding = self._skeleton.get_input_embeddings()
        head = self._skeleton.get_output_embeddings()
        ids = native.token_indices(indices, len(embedding.weight))
        # PEFT gives a tied head the embedding's rows.
        layers = [embedding] if head.weight is embedding.weight else [embedding, head]
        return {name: ids for name, layer in self._skeleton.named_modules() if layer in layers}

    def tile_loss(self, trainer: Any, enable: bool | None = None) -> None:
        """Makes a trainer compute logits only where there is a label, for a few tokens at a time.

        The trainer's `compute_loss_func` then gets outputs whose `loss` is the summed
        cross-entropy over `num_items_in_batch`. Their `logits` are `None`, except in `predict`, in
        an evaluation with `compute_metrics`, and, after a warning, in float16 or with a model that
        does more to them than to scale and cap them.

        Args:
            trainer: A `Trainer` with a `compute_loss_func` and the model from `load`, before
                `train()`.
            enable: Whether to use tiles, which round differently. By default a new job does, and
                a job that has trained keeps its choice.

        Example:
            ```python
            source.tile_loss(trainer)
            ```
        """
        tile_loss(trainer, enable)

    def save(self, trainer: Any, folder: str | os.PathLike[str]) -> None:
        """Writes a trainer's adapter, or its model with every tensor and file of this source.

        `save_model` would leave out what transformers does not load, such as layers for
        multi-token prediction. The configuration and the tokenizer are the job's. With
        `read_examples`, it has that chat template, and the end of its answers as a stop token.

        Args:
            trainer: A `Trainer` that has trained the model from `load`.
            folder: Where to write. An earlier result there moves to `FOLDER.old-N`.

        Example:
            ```python
            source.save(trainer, "out")
            ```
        """
        scratch = Path(folder, ".partial")
        saved, result = scratch / "saved", scratch / "result"
        run = launch.current
        # For a bucket, `elastic finetune` only stages the result in `folder`.
        is_staging = run and run.is_finetune and run.checkpoint_folder() is None
        shutil.rmtree(folder if is_staging else scratch, ignore_errors=True)
        self.save_processor(saved)
        trainer.save_model(str(saved))
        model, examples = trainer.model, examples_of(trainer)
        try:
            # A script may have trained or changed a weight before it froze it.
            trained = text_parameters(model) | {p for p in model.parameters() if p.requires_grad}
            description = describe(model, trained) | {"samples": samples(model, trained)}
            description |= examples._description() if isinstance(examples, Examples) else {}
            if not (run and run.is_finetune):
                tokenizer, has_examples = trainer.processing_class, isinstance(examples, Examples)
                description |= describe_tokenizer(model, description, tokenizer, has_examples)
            if not self._is_from_scratch:
                native.complete_result(json.dumps(description), str(saved), str(result))
                saved = result
        except Exception as error:  # The trained weights must reach `folder`, whatever PEFT raises.
            warn(
                f"the result is as transformers saves it, so it may lack tensors, files or stop "
                f"tokens of {self._name}: {error}"
            )
        replace_result(saved, Path(folder).absolute())
        shutil.rmtree(scratch)

    def record_answers(self, trainer: Any) -> None:
        """Adds the answers to three held-out prompts, before and after training, to the report.

        It needs a job with `eval_on_start`, and warns if the model does not fit on one device.

        Args:
            trainer: A `Trainer` that has trained the model from `load`, and saved it.

        Example:
            ```python
            source.record_answers(trainer)
            ```
        """
        history = trainer.state.log_history
        has_begun_with_one = any(log["step"] == 0 and "eval_loss" in log for log in history)
        if launch.current and has_begun_with_one and not self._is_from_scratch:
            try:
                load = functools.partial(self.load, activation_checkpointing=False)
                answers.record(launch.current, trainer, self.tokenizer, load)
            except Exception as error:  # The job is as good without them.
                warn(f"the report has no answers to held-out prompts: {error}")

    def save_processor(self, folder: str | os.PathLike[str]) -> None:
        """Writes the settings of a multimodal model's processor, which `Trainer` does not save.

        Args:
            folder: The folder of the trained model.

        Example:
            ```python
            source.save_processor("out")
            ```
        """
        os.makedirs(folder, exist_ok=True)
        for name, content in self._processor.items():
            Path(folder, name).write_bytes(content)

    def _loading_options(self, quantize: str, compute_dtype: torch.dtype) -> dict[str, Any]:
        import transformers

        library: Any = transformers
        if quantize not in ("none", "nf4", "nf4-dq"):
            raise ValueError(f"quantize must be none, nf4 or nf4-dq, not {quantize!r}")
        on_device = {"dtype": compute_dtype, "device_map": {"": device()}}
        if self._quantization and quantize != "none":
            raise ValueError(
                f"{self._name} is already quantized with {self._quantization}: leave out quantize"
            )
        if self._quantization == "fp8":
            fp8 = library.FineGrainedFP8Config(dequantize=True)
            return {"dtype": "auto", "quantization_config": fp8}
        if self._quantization:
            return on_device
        if quantize == "none":
            return {"dtype": "auto"}
        quantized = set(self._default_targets())
        modules = self._skeleton.named_modules()
        kept = [name for name, module in modules if is_linear(module) and name not in quantized]
        experts = sum(p.numel() for n, p in self._skeleton.named_parameters() if ".experts." in n)
        if experts and not (launch.current and launch.current.worker):
            warn(
                f"bitsandbytes does not quantize the {experts:,} parameters of routed experts, and "
                "every rank holds them all: without quantization, they would be sharded"
            )
        nf4 = library.BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_use_double_quant=quantize == "nf4-dq",
            bnb_4bit_compute_dtype=compute_dtype,
            llm_int8_skip_modules=kept,
        )
        return on_device | {"quantization_config": nf4}

    def _default_targets(self) -> list[str]:
        head = self._skeleton.get_output_embeddings()
        return [name for name, layer in linear_layers(self._skeleton).items() if layer is not head]

    def _file(self, name: str) -> Path | None:
        from transformers.utils.hub import cached_file

        path = cached_file(
            self._name,
            name,
            revision=self._revision,
            _raise_exceptions_for_missing_entries=False,
            _raise_exceptions_for_connection_errors=False,
        )
        return Path(path) if path else None


def replace_result(new: Path, folder: Path) -> None:
    """Moves the files of `new` into `folder`, which may have other files than a result's."""
    # A result counts as complete while it has its configuration.
    names = sorted(os.listdir(new), key=lambda name: name in CONFIGURATIONS)
    earlier = [
        path
        for path in sorted(folder.iterdir(), key=lambda path: path.name not in CONFIGURATIONS)
        if path.name in (*names, *CONFIGURATIONS) or path.match("*model*.safetensors*")
    ]
    if earlier:
        parent = folder.parent if os.access(folder.parent, os.W_OK) else folder
        names_aside = (parent / f"{folder.name}.old-{n}" for n in itertools.count(1))
        aside = next(path for path in names_aside if not path.exists())
        aside.mkdir()
        for path in earlier:
            shutil.move(path, aside)
        print(f"elastic: the earlier result is kept in {aside}", file=sys.stderr)
    for name in names:
        (new / name).rename(folder / name)


def published_class(config: Any, library: Any) -> Any:
    """The checkpoint's own class. `AutoModelForCausalLM` would drop some vision models."""
    mappings = library.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, library.MODEL_FOR_CAUSAL_LM_MAPPING
    classes = [mapping[type(config)] for mapping in mappings if type(config) in mapping]
    published = [name for name in config.architectures or () if hasattr(library, name)]
    classes = [one for one in classes if not published or one.__name__ in published]
    if not classes or config.is_encoder_decoder:
        raise ValueError(
            f"{config.name_or_path} is a {(published or [config.model_type])[0]}, which is not a "
            "causal language model: train it with a script of your own and elastic.hf"
        )
    return classes[0]


def text_modules(model: Any) -> dict[str, nn.Module]:
    is_multimodal = model.config.get_text_config() is not model.config
    roots = [model.get_decoder(), model.get_output_embeddings()] if is_multimodal else [model]
    wanted = {module for root in roots for module in root.modules()}
    return {name: module for name, module in model.named_modules() if module in wanted}


def text_parameters(model: Any) -> set[nn.Parameter]:
    return {p for module in text_modules(model).values() for p in module.parameters(False)}


def is_linear(module: nn.Module) -> bool:
    return isinstance(module, nn.Linear) or type(module).__name__ == "Conv1D"


def linear_layers(model: Any) -> dict[str, nn.Module]:
    """The text model's linear layers that an adapter or a quantized layer can replace."""
    layers = {}
    for name, module in text_modules(model).items():
        parent, _, own = name.rpartition(".")
        is_mamba = all(hasattr(model.get_submodule(parent), weight) for weight in ("A_log", "D"))
        is_read_directly = is_mamba and own != "in_proj"
        # Gemma 3n's AltUp clips its layers' weights.
        is_special = own == "gate" or {"router", "experts", "altup"} & set(name.split("."))
        if is_linear(module) and not is_read_directly and not is_special:
            layers[name] = module
    return layers
