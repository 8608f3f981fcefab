"""`elastic generate` for the models that the built-in engine lacks. transformers runs them."""

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import warnings
from pathlib import Path
from typing import Any


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "elastic generate",
        description="transformers runs this model, because the built-in engine lacks it.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    # What `--ckpt` stands for. See `for_transformers` in the binary.
    add("action", help=argparse.SUPPRESS)
    add("path", help=argparse.SUPPRESS)
    add("--ckpt", metavar="DIR")
    add("--prompt", default="")
    add("--system", help="a system prompt")
    add("--chat", type=json.loads, default={}, help="a record with messages and tools")
    add("--raw", action="store_true", help="give the prompt without the chat template")
    add("--tokens", "--max-new-tokens", "--max_new_tokens", type=int, default=500)
    add("--temperature", type=float, default=0.8, help="0 is greedy decoding")
    add("--seed", type=int, default=42)
    args = parser.parse_args()
    if args.tokens < 1 or not args.temperature >= 0:
        parser.error("--tokens must be positive, and --temperature must not be negative")
    if args.raw and (args.chat or args.system):
        parser.error("--raw takes no --chat or --system")
    return args


def export(command: str, checkpoint: str, folder: Path) -> Path:
    from elastic._examples import PROGRAM

    print(
        f"elastic: note: running `elastic ckpt {command}` into {folder} (TMPDIR)", file=sys.stderr
    )
    if code := subprocess.call([PROGRAM, "ckpt", command, checkpoint, folder], stdout=sys.stderr):
        sys.exit(code)
    return folder


def load(folder: Path) -> tuple[Any, Any]:
    import transformers

    import elastic

    library: Any = transformers
    if (folder / "config.json").exists():
        source = elastic.Pretrained(str(folder))
        return source.load(activation_checkpointing=False), source.tokenizer
    import peft

    config = json.loads((folder / "adapter_config.json").read_bytes())
    name, revision = config["base_model_name_or_path"], config.get("revision")
    if Path(name).is_absolute() and not Path(name).exists():
        raise ValueError(
            f"the adapter's base model {name} does not exist: merge it first, with `elastic ckpt "
            "to-hf` and --hf-assets-path"
        )
    source = elastic.Pretrained(name, revision=revision)
    base = source.load(activation_checkpointing=False)
    is_multimodal = any(".language_model." in name for name, _ in base.named_modules())
    if is_multimodal and not any(
        ".language_model." in key for key in peft.load_peft_weights(str(folder), device="cpu")
    ):
        # The script has loaded only the text model.
        del base
        base = library.AutoModelForCausalLM.from_pretrained(name, revision=revision)
    warnings.filterwarnings("error", "Found missing adapter keys")
    model = peft.PeftModel.from_pretrained(base, folder)
    if (folder / "generation_config.json").exists():
        model.get_base_model().generation_config = library.GenerationConfig.from_pretrained(folder)
    if not (folder / "tokenizer_config.json").exists():
        return model, source.tokenizer
    # The model's type may choose the tokenizer's class.
    options = {"config": base.config, "trust_remote_code": False, "mistral_format": False}
    return model, library.AutoTokenizer.from_pretrained(folder, **options)


def generate(args: argparse.Namespace, scratch: Path) -> str:
    import torch

    import elastic

    folder = Path(args.path) if args.action == "load" else export(args.action, args.path, scratch)
    model, tokenizer = load(folder)
    if is_chat := bool(tokenizer.chat_template) and not args.raw:
        messages = args.chat.get("messages", [])
        messages += (
            [{"role": "user", "content": args.prompt}] if args.prompt or not messages else []
        )
        if args.system:
            messages.insert(0, {"role": "system", "content": args.system})
        options = args.chat.get("chat_template_kwargs", {}) | {"add_generation_prompt": True}
        tools = args.chat.get("tools")
        ids = tokenizer.apply_chat_template(messages, tools, return_dict=True, **options)
    elif args.chat or args.system:
        raise ValueError("--chat and --system need a model with a chat template")
    else:
        ids = tokenizer(args.prompt or tokenizer.bos_token or "")
    if not ids["input_ids"]:
        raise ValueError("the prompt is empty, and the tokenizer has no BOS token: give --prompt")
    prompt = torch.tensor([ids["input_ids"]], device=elastic.device())
    # As in the engine, only the temperature shapes the distribution.
    sampling = {"temperature": args.temperature, "top_k": 0, "top_p": 1.0}
    torch.manual_seed(args.seed)
    output = (
        model.to(prompt.device)
        .eval()
        .generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            max_new_tokens=args.tokens,
            do_sample=args.temperature > 0,
            **(sampling if args.temperature else {}),
        )[0]
        .tolist()
    )
    ends = model.generation_config.eos_token_id
    answer = output[prompt.size(1) :]
    if answer[-1] in (ends if isinstance(ends, list) else [ends]):
        answer.pop()
    # A word's leading space depends on what precedes it.
    before, text = tokenizer.decode(ids["input_ids"]), tokenizer.decode(ids["input_ids"] + answer)
    return str(("" if is_chat else args.prompt) + text.removeprefix(before))


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        with tempfile.TemporaryDirectory() as scratch:
            print(generate(parse(), Path(scratch, "model")))
    except ModuleNotFoundError as error:
        sys.exit(f"elastic: {error}: this model needs transformers, and an adapter needs peft")
    except (OSError, ValueError, RuntimeError, UserWarning) as error:
        sys.exit(f"elastic: {error}")
