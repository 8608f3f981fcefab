"""Runs `accelerate launch` up to its call of torchrun, and becomes `elastic torchrun` there.

Arguments: the elastic program, flags of `elastic torchrun`, `launch`, and Accelerate's line.
Accelerate's own code reads the flags and the config file, and prepares the environment.
"""

import argparse
import os
import sys
from typing import Any, NoReturn

# Unset for a single process, which Accelerate would otherwise take for a distributed rank.
RANK_VARIABLES = """
    RANK LOCAL_RANK GROUP_RANK ROLE_RANK ROLE_NAME WORLD_SIZE LOCAL_WORLD_SIZE GROUP_WORLD_SIZE
    ROLE_WORLD_SIZE MASTER_ADDR MASTER_PORT TORCHELASTIC_RUN_ID TORCH_NCCL_ASYNC_ERROR_HANDLING
""".split()

STARTS_NODES = "start the same command on every node instead"
NO_EQUIVALENT = {
    "tpu": "PyTorch/XLA starts its own processes",
    "tpu_use_cluster": "PyTorch/XLA starts its own processes",
    "mpirun_hostfile": STARTS_NODES,
    "deepspeed_hostfile": STARTS_NODES,
    "deepspeed_inclusion_filter": STARTS_NODES,
    "deepspeed_exclusion_filter": STARTS_NODES,
}

# The settings that Accelerate or this program has looked at.
used: set[str] = set()


class Settings(argparse.Namespace):
    def __getattribute__(self, name: str) -> Any:
        used.add(name)
        return super().__getattribute__(name)


def refuse(why: str) -> NoReturn:
    print(f"elastic: {why}", file=sys.stderr)
    sys.exit(2)


def check(args: Settings, config: Any) -> None:
    if config and config.compute_environment != "LOCAL_MACHINE":
        refuse("compute_environment AMAZON_SAGEMAKER is not supported: it submits a remote job")
    for name, why in NO_EQUIVALENT.items():
        if vars(args).get(name):
            refuse(f"{name} is not supported: {why}")
    processes, machines = args.num_processes, args.num_machines
    if machines < 1 or processes < 1 or processes % machines:
        refuse(f"num_processes {processes} must be a positive multiple of num_machines {machines}")
    if machines > 1:
        if not args.main_process_ip:
            refuse(f"num_machines is {machines}, so main_process_ip is required")
        if args.main_process_port == 0:
            refuse(f"main_process_port is 0, but {machines} machines need a fixed port")
        args.machine_rank = args.machine_rank or 0
        if args.use_deepspeed and args.deepspeed_multinode_launcher not in (None, "standard"):
            name = args.deepspeed_multinode_launcher
            refuse(f"deepspeed_multinode_launcher {name} is not supported: use standard")
        if args.use_deepspeed:
            args.deepspeed_multinode_launcher = "standard"


def given(args: Settings, config: Any) -> set[str]:
    """The flags, and the keys in the file's sections, which Accelerate does not check."""
    names = set(vars(args).get("nondefault", ()))
    for section, keys in vars(config).items() if config else ():
        prefix = section.removesuffix("config")
        for key in keys if isinstance(keys, dict) else ():
            names.add(key if key in vars(args) else prefix + key)
    return names - {"quiet"}


def main(elastic: str, ours: list[str], theirs: list[str]) -> None:
    try:
        from accelerate.commands import launch
        from torch.distributed import run as torchrun
    except ImportError as error:
        refuse(f"{error}: run `{sys.executable} -m pip install accelerate`")

    sys.argv = ["accelerate", "launch", *theirs]
    parser = launch.launch_command_parser()
    parser.prog = "elastic accelerate launch"
    args = parser.parse_args(theirs, Settings())
    used.clear()
    validated = launch._validate_launch_command(args)
    config = validated[1]
    check(args, config)
    defaults = vars(torchrun.get_args_parser().parse_args(["script"]))

    def become(settings: dict[str, Any], command: list[str], env: dict[str, str]) -> NoReturn:
        flags = [f"--master_addr={args.main_process_ip}"] if args.main_process_ip else []
        for name, default in defaults.items():
            value = settings.get(name, default)
            # Unlike torchrun, `elastic torchrun` takes an endpoint as c10d's by default.
            is_needed = value != default or name == "rdzv_backend"
            if is_needed and value not in (None, False) and not name.startswith("training_script"):
                flags.append(f"--{name}" if value is True else f"--{name}={value}")
        if unused := sorted(given(args, config) - used - defaults.keys()):
            names = ", ".join(unused)
            print(f"elastic: note: Accelerate ignores these here: {names}", file=sys.stderr)
        sys.stdout.flush()
        os.execve(elastic, ["elastic", "torchrun", *flags, *ours, "--", *command], env)

    def distributed(settings: argparse.Namespace) -> NoReturn:
        command = [settings.training_script, *settings.training_script_args]
        become(vars(settings), command, dict(os.environ))

    def simple(args: Settings) -> NoReturn:
        """Accelerate starts one process here, and leaves ranks on CPUs to mpirun."""
        processes, machines = args.num_processes, args.num_machines
        if processes > 1 and not (args.cpu or args.use_cpu):
            refuse(
                f"num_processes is {processes}, but Accelerate would start one: "
                "add --multi_gpu or --cpu"
            )
        settings = vars(args) | {
            "nnodes": machines,
            "nproc_per_node": processes // machines,
            "node_rank": args.machine_rank,
            "master_port": args.main_process_port or None,
            "module": False,
            "no_python": True,
        }
        args.main_process_port = args.main_process_port or 29500
        command, env = launch.prepare_simple_launcher_cmd_env(args)
        if processes == 1 and not any(flag.startswith(("--nn", "--np")) for flag in ours):
            unset = [f"--unset={name}" for name in RANK_VARIABLES]
            inherited = [f"{name}={env[name]}" for name in RANK_VARIABLES if name in env]
            command = ["env", *unset, *inherited, *command]
        become(settings, command, env)

    launch._validate_launch_command = lambda _: validated
    launch.simple_launcher = simple
    torchrun.run = distributed
    launch.launch_command(args)


if __name__ == "__main__":
    # `python -c` searches the current folder, which the `accelerate` command does not.
    sys.path = [folder for folder in sys.path if folder]
    at = sys.argv.index("launch", 2)
    try:
        main(sys.argv[1], sys.argv[2:at], sys.argv[at + 1 :])
    except Exception as error:
        refuse(f"accelerate launch: {type(error).__name__}: {error}")
