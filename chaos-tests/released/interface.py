"""Describes what a build offers, one fact per line. A later build may only add lines."""

import ast
import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

from driver import HERE, RELEASES, SNAPSHOT, TIMEOUT_S, Elastic, wait_for
from jobs import SHARDED, SHORT

ENDLESS = 1_000_000
# The other fields of a log line belong to its message, and may change like its wording.
LOG_FIELDS = {"timestamp", "level", "target", "message", "node", "rank", "generation", "step"}
# What `elastic.Accelerator` adds to Accelerate's class. Its other methods are Accelerate's API.
ACCELERATOR = {"__init__", "epochs", "completed_steps", "step_loss", "once"}


def flags(elastic: Elastic, program: str, *command: str) -> Iterator[str]:
    """The commands below this one, and their flags with variables, defaults and values."""
    text = elastic(*command, "--help", program=program)
    prefix = " ".join([program, *command])
    yield prefix
    option = r"^ {2,6}(?:(-\w), )?(--[\w-]+)(.*?)(?=^ {2,6}-|^\S|\Z)"
    for short, flag, about in re.findall(option, text, re.MULTILINE | re.DOTALL):
        variables = re.findall(r"\[env:\s+(\w+)", about)
        yield from (f"{prefix} {name}" for name in [short, flag, *variables] if name)
        for default in re.findall(r"\[default:\s+([^]]*)", about):
            yield f"{prefix} {flag} defaults to {' '.join(default.split())}"
        listed = re.findall(r"\[possible\s+values:\s+([^]]*)|^ +- ([\w-]+)", about, re.MULTILINE)
        for values in listed:
            yield from (f"{prefix} {flag}={v}" for v in re.findall(r"[^,\s]+", "".join(values)))
    subcommands = "".join(re.findall(r"\nCommands.*:\n((?:.+\n)+)", text))
    for name in re.findall(r"^  ([\w-]+)", subcommands, re.MULTILINE):
        if name != "help":
            yield from flags(elastic, program, *command, name)


def keys(elastic: Elastic, *arguments: str) -> Iterator[tuple[str, str, str]]:
    """Every config key with its value, and the description of its values."""
    section = ""
    for line in elastic(*arguments, "--print-config").splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif found := re.match(
            r"(?:(?:# )?([\w.]+) = (.*?)|# ([\w.]+) is (unset)) +# ([^;]*)", line
        ):
            yield f"{section}.{found[1] or found[3]}", found[2] or found[4], found[5]


def config(elastic: Elastic) -> Iterator[str]:
    for key, default, values in keys(elastic, "run"):
        yield f"key {key}"
        yield f"key {key} defaults to {default}"
        if re.fullmatch(r"[\w-]+( \| [\w-]+)*", values) and values != "any":
            for value in values.split(" | "):
                yield f"key {key} offers {value}"
                # Some are valid only with other keys.
                with contextlib.suppress(RuntimeError):
                    elastic("run", "--print-config", f"--{key}={value}")
                    yield f"key {key} accepts {value}"


def aliases(elastic: Elastic) -> Iterator[str]:
    """What the command lines of aliases.txt do. A `--print-config` line names the keys it sets.

    It needs the checkpoint of `finished_job`.
    """
    elastic("ckpt", "to-hf", "outputs/checkpoint", "model")
    defaults = set(keys(elastic, "run"))
    for line in (SNAPSHOT / "aliases.txt").read_text().splitlines():
        *arguments, last = line.split()
        if last == "--print-config":
            # The revision of a local model is a digest of its weights, which depend on the CPU.
            found = set(keys(elastic, *arguments)) - defaults
            changed = (it for it in found if it[0] != "model.revision")
            yield from (f"alias {' '.join(arguments)}: {key} = {v}" for key, v, _ in changed)
        elif last == "--help":
            elastic(*arguments, last)
            yield f"alias {' '.join(arguments)}"


def python_api(package: Path) -> Iterator[str]:
    """The public names of the package. They are read from its source, without importing torch."""
    modules = {path.stem: ast.parse(path.read_text()).body for path in package.glob("*.py")}
    for path in package.glob("*/__init__.py"):
        modules[path.parent.name] = ast.parse(path.read_text()).body
    origins: dict[str, str | None] = {}
    for node in modules["__init__"]:
        if isinstance(node, ast.ImportFrom):
            origins |= {name.name: node.module for name in node.names}
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "__all__":
            public = ast.literal_eval(node.value)
    for name in public:
        yield f"python {name}"
        for node in modules.get(origins.get(name) or "__init__", []):
            if isinstance(node, ast.FunctionDef) and node.name == name:
                yield from (f"python {name} {fact}" for fact in signature(node.args))
            elif isinstance(node, ast.ClassDef) and node.name == name:
                members = [item for item in node.body if isinstance(item, ast.AnnAssign)]
                members = [it for it in members if not ast.unparse(it.target).startswith("_")]
                for index, member in enumerate(members):
                    yield f"python {name} field {index}: {ast.unparse(member)}"
                required = [ast.unparse(member.target) for member in members if not member.value]
                yield f"python {name} requires {required}"
                for method in node.body:
                    if isinstance(method, ast.FunctionDef) and not method.name.startswith("_"):
                        yield from method_facts(name, method)


def accelerator_api(package: Path) -> Iterator[str]:
    """`elastic.Accelerator` is imported on first use, so `__all__` does not list it."""
    imports = ast.walk(ast.parse((package / "__init__.py").read_text()))
    for node in imports:
        if isinstance(node, ast.ImportFrom) and node.names[0].name == "Accelerator":
            yield "python Accelerator"
            source = package / f"{node.module}".replace(".", "/")
            for method in ast.walk(ast.parse(source.with_suffix(".py").read_text())):
                if isinstance(method, ast.FunctionDef) and method.name in ACCELERATOR:
                    yield from method_facts("Accelerator", method)


def method_facts(owner: str, method: ast.FunctionDef) -> Iterator[str]:
    is_property = "property" in map(ast.unparse, method.decorator_list)
    facts = ["is a property"] if is_property else signature(method.args)
    yield from (f"python {owner}.{method.name} {fact}" for fact in facts)


def signature(arguments: ast.arguments) -> Iterator[str]:
    positional = arguments.posonlyargs + arguments.args
    yield from (f"argument {index}: {it.arg}" for index, it in enumerate(positional))
    yield from (f"keyword {it.arg}" for it in arguments.args + arguments.kwonlyargs)
    missing = [None] * (len(positional) - len(arguments.defaults))
    defaults = [*missing, *arguments.defaults, *arguments.kw_defaults]
    pairs = list(zip(positional + arguments.kwonlyargs, defaults, strict=True))
    yield from (f"default {it.arg} = {ast.unparse(value)}" for it, value in pairs if value)
    yield f"requires {sorted(it.arg for it, value in pairs if not value)}"


def fields(path: str, value: Any) -> Iterator[str]:
    """The paths in a JSON value. Keys that name a node, step, file or tensor become `*`."""
    if isinstance(value, list):
        for item in value:
            yield from fields(f"{path}[]", item)
    elif isinstance(value, dict):
        for key, item in value.items():
            inner = path + "." + re.sub(r"^(n?\d+|.*\..*)$", "*", key)
            yield inner
            yield from fields(inner, item)


def get(address: str, route: str) -> tuple[str, str]:
    """A line that describes the response, and its body."""
    with contextlib.closing(HTTPConnection(address, timeout=TIMEOUT_S)) as client:
        client.request("GET", route)
        response = client.getresponse()
        kind = response.headers.get_content_type()
        return f"GET {route}: {response.status} {kind}", response.read().decode()


def events(elastic: Elastic, dump_folder: str = "outputs") -> Iterator[str]:
    for event in elastic.events(dump_folder):
        yield from fields(f"event {event['kind']}", event)


def running_job(elastic: Elastic) -> Iterator[str]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    endless = [SHARDED, f"--training.steps={ENDLESS}", f"--metrics.prometheus_listen={address}"]
    health = "--elastic.health_command=sh -c 'test $ELASTIC_NODE_ID != n4'"
    job = [*elastic.new_job(3, spares=1), *endless, health]
    job += ["--elastic.probe_links=always", "--checkpoint.interval=5"]
    with webhook(elastic) as alerts, elastic.running(*job):
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            status = elastic.status()
            yield from fields("status", status)
            # `status` is one of `agents`, and may be the excluded node, which has no workers.
            for agent in status["agents"]:
                yield from fields("status.status", agent)
            response, metrics = get(address, "/metrics")
            has_saved = "\nelastic_checkpoint_step " in metrics
            has_health = status["tolerates"] and status["excluded"] and status["standbys"]
            is_complete = has_health and has_saved
            if is_complete or time.monotonic() > deadline:
                break
            time.sleep(0.05)
        node = ["--node-id=unfit", "--listen=127.0.0.1:0", "--training.dataset_path=missing"]
        unfit = elastic.run("run", str(HERE / "job.toml"), *node)
        yield f"exit code of a node that lacks the dataset of a running job: {unfit.returncode}"
        elastic("readmit", "n4", "--dump-folder=outputs")
        os.kill(elastic.status()["workers"][0]["pid"], signal.SIGABRT)
        wait_for("the recovery", lambda: any(it["event"] == "failure" for it in alerts))
        wait_for("the stack", lambda: any(it["kind"] == "stacks" for it in elastic.events()))
    for alert in alerts:
        yield from fields(f"webhook {alert['event']}", alert)
    yield f"prometheus {response}"
    yield from (f"metric {name}" for name in re.findall(r"# TYPE (.*)", metrics))
    for name, labels in re.findall(r"^(\w+)\{(.*)\}", metrics, re.MULTILINE):
        for label, value in re.findall(r'(\w+)="([^"]*)"', labels):
            yield f"metric {name} label {label}" + ("" if name == "elastic_job" else f"={value}")
    yield from events(elastic)


def finished_job(elastic: Elastic) -> Iterator[str]:
    elastic.environment["ELASTIC_LOG_FORMAT"] = "json"
    elastic.train(
        *elastic.new_job(1), SHORT, "--validation.enable=true", "--parallelism.sharding=auto"
    )
    del elastic.environment["ELASTIC_LOG_FORMAT"]
    yield from events(elastic)
    shown = elastic("ckpt", "show", "--json", "--hash", "outputs/checkpoint/step-6")
    yield from fields("ckpt show", json.loads(shown))
    yield from fields("summary", elastic.read("summary.json"))
    for log in ("metrics.jsonl", "events.jsonl", "ledger/*.jsonl", "agent.log", "worker-0.log"):
        for path in (elastic.folder / "outputs/nodes/n1").glob(log):
            for line in path.read_text().splitlines():
                # A library may write plain text to a worker's stderr.
                record = json.loads(line) if line.startswith("{") else {}
                if log.endswith(".log"):
                    record = dict.fromkeys(record.keys() & LOG_FIELDS)
                yield from fields(log, record)


@contextlib.contextmanager
def webhook(elastic: Elastic) -> Iterator[list[Any]]:
    """Collects the alerts of the jobs that run meanwhile."""
    alerts: list[Any] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            alerts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response_only(204)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        elastic.environment["ELASTIC_WEBHOOK_URL"] = f"http://127.0.0.1:{server.server_port}"
        yield alerts
        del elastic.environment["ELASTIC_WEBHOOK_URL"]
        server.shutdown()


def exploded_job(elastic: Elastic) -> Iterator[str]:
    keys = """--optimizer.lr=160 --optimizer.weight_decay=0 --lr_scheduler.warmup_steps=400
        --training.max_high_loss_steps=10 --training.steps=30 --checkpoint.interval=2
        --checkpoint.async_mode=disabled --summary=summary.json"""
    with webhook(elastic) as alerts:
        code = elastic.run(*elastic.new_job(1), *keys.split()).returncode
    yield f"exit code of a job whose loss exploded: {code}"
    yield from events(elastic)
    yield from fields("summary", elastic.read("summary.json"))
    for alert in alerts:
        yield from fields(f"webhook {alert['event']}", alert)


def exit_codes(elastic: Elastic) -> Iterator[str]:
    table = elastic("--help").partition("Exit codes:")[2]
    yield from (f"exit code {code}" for code in re.findall(r"^  (\d+) ", table, re.MULTILINE))
    for line in ("run --no-such-flag", "run --training.steps=x", "status --dump-folder=missing"):
        yield f"exit code of {line}: {elastic.run(*line.split()).returncode}"


def plan(elastic: Elastic) -> Iterator[str]:
    cluster = ["--nodes=4", "--gpus-per-node=8"]
    yield from fields("plan", json.loads(elastic("plan", "--json", *cluster, SHARDED)))
    auto = ["--gbit=100", "--parallelism.sharding=auto"]
    yield from fields("plan", json.loads(elastic("plan", "--json", *cluster, *auto)))
    gpus = ["--gpu=A100-80GB", "--zones=2", "--host-memory=500"]
    yield from fields("plan", json.loads(elastic("plan", "--json", *cluster, *auto, *gpus)))
    for nodes in ("--nodes=4", "--nodes=2:4"):
        priced = elastic("plan", "--json", nodes, "--gpus-per-node=8", "--price=10", *auto, *gpus)
        yield from fields("plan", json.loads(priced))


def chaos(elastic: Elastic, steps: int, *faults: str) -> Any:
    """Runs `elastic chaos`, and returns its JSON. It must pass, unless one step is all it has."""
    elastic.new_job(1)
    job = [str(HERE / "job.toml"), SHARDED, f"--training.steps={steps}"]
    flags = ["--reference-nodes=1", "--json=chaos.json", *faults]
    elastic("chaos", *job, *flags, or_code=3 if steps == 1 else 0)
    return elastic.read("chaos.json")


def every_fault(elastic: Elastic) -> Iterator[str]:
    """How the stored scenarios with all kinds of faults are read. The job ends before they fire."""
    files = [file for release in RELEASES for file in release.glob("*-fault*.toml")]
    (elastic.folder / "faults.toml").write_text("".join(file.read_text() for file in files))
    result = chaos(elastic, 1, "--scenario=faults.toml")
    tables = (elastic.folder / result["scenario"]).read_text().split("[[fault]]")
    for index, table in enumerate(tables):
        yield from (f"scenario table {index}: {line}" for line in table.splitlines() if line)


def chaos_run(elastic: Elastic) -> Iterator[str]:
    """Replays the stored scenario, and looks at its result and its dashboard."""
    result = chaos(elastic, ENDLESS, f"--scenario={HERE / '27db1be/scenario.toml'}")
    yield from fields("chaos", result)
    for fault in result["faults"]:
        yield f"chaos fault {fault['kind']} on {fault['node']}: took effect: {fault['took_effect']}"
    yield from (f"chaos check {it['promise']}: {it['result']}" for it in result["checks"])
    run = f"{result['folder']}/run"
    yield from events(elastic, run)
    arguments = ["dashboard", f"--dump-folder={run}", "--listen=127.0.0.1:0"]
    with elastic.start(*arguments, stdout=subprocess.PIPE) as dashboard:
        assert dashboard.stdout
        address = re.findall(r"http://([^/]+)", dashboard.stdout.readline())[0]
        (page, _), (response, data) = get(address, "/"), get(address, "/data.json")
    yield from (f"dashboard {page}", f"dashboard {response}")
    yield from fields("dashboard data.json", json.loads(data))


def simulation(elastic: Elastic) -> Iterator[str]:
    (elastic.folder / "trace.csv").write_text("0,add,a\n0,add,b\n60000,remove,b\n120000,add,c\n")
    times = ["--step-time=10s", "--save-time=1s", "--transfer-time=1s"]
    elastic("chaos", "--trace=trace.csv", "--simulate", *times, "--json=chaos.json")
    yield from fields("chaos --simulate", elastic.read("chaos.json"))


# Which of these appear depends on timing. `status.status` and `status.agents` are internal.
UNSTEADY = (
    "chaos --simulate.simulations[].recoveries.",
    "chaos.recoveries.",
    "dashboard data.json.accounting.",
    "dashboard data.json.incidents[].phases.",
    "event checkpoint_retired.",
    "event collective_broke.",
    "event reforming_set.",
    "event turned_away.",
    "status.job.upload.",
    "status.agents[].",
    "status.status.",
)


def observe(elastic: Elastic) -> set[str]:
    parts = [flags(elastic, "elastic"), flags(elastic, "elastic-worker"), config(elastic)]
    package = elastic.source / "elastic/python/package/elastic"
    parts += [python_api(package), accelerator_api(package)]
    parts += [running_job(elastic), finished_job(elastic), aliases(elastic)]
    parts += [exploded_job(elastic), exit_codes(elastic), plan(elastic)]
    parts += [chaos_run(elastic), every_fault(elastic), simulation(elastic)]
    return {line for part in parts for line in part}
