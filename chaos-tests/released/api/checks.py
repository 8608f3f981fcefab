"""Turns each public item of rustdoc's JSON into Rust code that compiles while the item holds."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import TextIO

from product import HOMES, INTERNAL
from rust_syntax import Generics, Json, Printer, angled, qualifiers, variant

# rustdoc gives the path of a definition, which may be in a private module. The public path of
# another project's item is the longest of these that its path starts with, and its name.
PUBLIC_MODULES = """
    nix::sys::signal nix::unistd serde::de serde::de::value std::os::fd std::sync::atomic
    std::sync::mpsc tokio::sync::broadcast tokio::sync::mpsc tokio::sync::oneshot
    tokio::sync::watch tracing_subscriber::fmt
""".split()
# What is in scope in src/lib.rs.
PRELUDE = """
    std::boxed::Box std::clone::Clone std::cmp::Eq std::cmp::Ord std::cmp::PartialEq
    std::cmp::PartialOrd std::convert::From std::default::Default std::fmt::Debug std::marker::Copy
    std::marker::Send std::marker::Sized std::marker::Sync std::marker::Unpin std::option::Option
    std::panic::RefUnwindSafe std::panic::UnwindSafe std::result::Result std::string::String
    std::vec::Vec
""".split()
FACADES = {"alloc": "std", "core": "std", "clap_builder": "clap", "serde_core": "serde"}
# Unstable traits, and `Drop`, which is no use as a bound.
UNCHECKED_TRAITS = {"Drop", "Freeze", "StructuralPartialEq", "TrivialClone", "UnsafeUnpin"}
TYPES = {"enum", "struct", "type_alias"}

# A label, and a function that gives the code.
Check = tuple[str, Callable[[], str]]
Definition = tuple[str, ...]


class Unnameable(Exception):
    """An item without a public path, which other crates cannot name."""


class Api:
    def __init__(self, crates: dict[str, Json], recorded: set[str]) -> None:
        self.crates = crates
        self.released = {line.rpartition("; // ")[2] for line in recorded}
        self.items: dict[Definition, tuple[Json, Json]] = {}
        for crate in crates.values():
            for id, item in crate["index"].items():
                if item["crate_id"] == 0 and id in crate["paths"]:
                    self.items[definition(crate, int(id))] = (crate, item)
        self.paths: dict[Definition, list[str]] = defaultdict(list)
        for name, crate in crates.items():
            if name not in INTERNAL | HOMES.keys():
                self.walk(name, definition(crate, crate["root"]))
        for defined, paths in self.paths.items():
            home = HOMES.get(defined[1], defined[1])
            paths.sort(key=lambda path: (not path.startswith(f"{home}::"), len(path), path))

    def walk(self, path: str, defined: Definition) -> None:
        if defined in self.items and self.is_internal(path, self.items[defined][1]):
            return
        self.paths[defined].append(path)
        if defined[0] == "module" and defined in self.items:
            for name, member in self.members(*self.items[defined]):
                self.walk(f"{path}::{name}", member)

    def is_internal(self, label: str, item: Json) -> bool:
        return {"other": "#[doc(hidden)]"} in item["attrs"] and label not in self.released

    def members(self, crate: Json, module: Json) -> Iterator[tuple[str, Definition]]:
        for member in children(crate, module["inner"]["module"]["items"]):
            kind, of = variant(member["inner"])
            if kind != "use":
                yield member["name"], definition(crate, member["id"])
            elif of["is_glob"] and str(of["id"]) in crate["index"]:
                yield from self.members(crate, crate["index"][str(of["id"])])
            elif of["is_glob"]:
                yield from self.members(*self.items[definition(crate, of["id"])])
            else:
                yield of["name"], definition(crate, of["id"])

    def resolve(self, crate: Json, id: int) -> str:
        defined = definition(crate, id)
        _, origin, *modules, name = defined
        if origin in self.crates:
            if defined not in self.paths:
                raise Unnameable("::".join(defined[1:]))
            return self.paths[defined][0]
        origin = FACADES.get(origin, origin)
        path = "::".join([origin, *modules, ""])
        known = [module for module in PUBLIC_MODULES if path.startswith(f"{module}::")]
        default = f"std::{modules[0]}" if origin == "std" else origin
        path = f"{max(known, key=len, default=default)}::{name}"
        return name if path in PRELUDE else path

    def lines(self, log: TextIO | None = None) -> list[tuple[str, str]]:
        """Label and line of every check, sorted by label."""
        lines = set()
        for label, code in self.checks():
            try:
                lines.add((label, f"const _: () = {{ {code()} }}; // {label}"))
            except Unnameable as error:
                if log:
                    print(f"not checked: {label}: {error} has no public path", file=log)
        return sorted(lines)

    def checks(self) -> Iterator[Check]:
        for defined, paths in self.paths.items():
            for path in paths:
                if defined not in self.items or defined[0] in ("module", "macro"):
                    yield path, partial("use {} as _;".format, path)
                    continue
                crate, item = self.items[defined]
                yield from Items(self, crate).checks(path, paths[0], item)
        for crate in self.crates.values():
            yield from Items(self, crate).impls()


def definition(crate: Json, id: int) -> Definition:
    """Kind and path, which identify an item across crates."""
    summary = crate["paths"][str(id)]
    return (summary["kind"], *summary["path"])


def children(crate: Json, ids: list[int]) -> list[Json]:
    return [crate["index"][str(id)] for id in ids]


class Items:
    """The checks of one crate."""

    def __init__(self, api: Api, crate: Json) -> None:
        self.api, self.crate = api, crate
        self.printer = Printer(partial(api.resolve, crate))

    def checks(self, path: str, first_path: str, item: Json) -> Iterator[Check]:
        kind, of = variant(item["inner"])
        if kind == "function":
            yield path, partial(call, self.printer, Generics(), path, of)
        elif kind in ("constant", "static"):
            yield path, partial(value, self.printer, Generics(), path, of["type"], kind)
        elif kind in TYPES and path != first_path or kind == "type_alias":
            yield path, partial(self.alias, path, first_path, of)
        elif kind in TYPES:
            yield path, partial(self.data_type, path, item)
        elif kind == "trait" and path == first_path:
            yield from self.trait(path, of)
        else:
            yield path, partial("use {} as _;".format, path)

    def alias(self, path: str, first_path: str, of: Json) -> str:
        generics = self.printer.generics(of["generics"])
        same = self.printer.pointee(of["type"]) if "type" in of else first_path + generics.applied
        # An alias need not declare the bounds that its associated types imply.
        implied = re.findall(r"<(\w+) as ([\w:]+)>", same)
        generics += Generics(predicates=tuple(f"{name}: {bound}" for name, bound in implied))
        signature = f"(v: *mut {path}{generics.applied}) -> *mut {same}"
        return f"fn f{generics.declared}{signature}{generics.where} {{ v }}"

    def data_type(self, path: str, item: Json) -> str:
        """Matches a struct or an enum, without a wildcard unless the release needed one."""
        kind, of = variant(item["inner"])
        generics = self.printer.generics(of["generics"])
        printer = self.printer.renaming({"Self": path + generics.applied})
        imports = ""
        if kind == "struct":
            arms = [self.arm(printer, path, item)]
        else:
            variants = children(self.crate, of["variants"])
            # An import tells a variant from an associated constant.
            imports = f"use {path}::{{{', '.join(each['name'] + ' as _' for each in variants)}}}; "
            arms = [self.arm(printer, f"T::{each['name']}", each) for each in variants]
            arms += ["_ => {}"] * ("non_exhaustive" in item["attrs"])
            imports += f"use {path} as T; "
        head = f"fn f{generics.declared}(v: &{printer.name('Self')}){generics.where}"
        return f"{imports}{head} {{ match *v {{ {' '.join(arms)} }} }}"

    def arm(self, printer: Printer, path: str, item: Json) -> str:
        shape, of = variant(variant(item["inner"])[1]["kind"])
        ids = [] if of is None else of if shape == "tuple" else of["fields"]
        fields = children(self.crate, [id for id in ids if id is not None])
        is_open = "non_exhaustive" in item["attrs"] or None in ids
        is_open |= isinstance(of, dict) and of["has_stripped_fields"]
        bound = [f"ref f{index}" for index in range(len(fields))]
        if is_open or isinstance(of, dict):
            named = [f"{raw(each['name'])}: {to}" for each, to in zip(fields, bound, strict=True)]
            path += f" {{ {', '.join(named + ['..'] * is_open)} }}"
        elif shape == "tuple":
            path += f"({', '.join(bound)})"
        # A reference would also coerce to what a `Box` or a `Vec` holds.
        types = (inferred(printer, each["inner"]["struct_field"]) for each in fields)
        body = "".join(f" let _: *const {type} = f{index};" for index, type in enumerate(types))
        return f"{path} => {{{body} }}"

    def trait(self, path: str, of: Json) -> Iterator[Check]:
        printer = self.printer.renaming({"Self": "This"})
        generics = printer.generics(of["generics"])
        applied = path + generics.applied
        generics += Generics((), (("This", "This"),), (f"This: {applied}",))
        members = [
            each
            for each in children(self.crate, of["items"])
            if not self.api.is_internal(f"{path}::{each['name']}", each)
        ]
        for member in members:
            yield from self.member(printer, generics, path, f"<This as {applied}>", member)
        if of["bounds"]:
            yield f"{path} (supertraits)", lambda: holds(generics, "This", of, printer)
        if of["is_dyn_compatible"] and not any("assoc_type" in each["inner"] for each in members):
            declared = printer.generics(of["generics"]).declared
            yield f"{path} (dyn)", lambda: f"fn f{declared}(_: &dyn {applied}) {{}}"
        required = [each for each in members if not is_provided(each)]
        yield f"{path} (required items)", partial(self.implement, path, of, required)
        if required != members:
            # The result of a stub cannot stand for an `impl Trait` within another type.
            stubs = [each for each in members if each in required or not nests_impl(each)]
            yield f"{path} (all items)", partial(self.implement, path, of, stubs)

    def implement(self, path: str, of: Json, members: list[Json]) -> str:
        """Implements a trait for a type that is assumed to have its supertraits."""
        printer = self.printer
        generics = printer.generics(of["generics"])
        applied, params, predicates, body = path + generics.applied, ["This"], [], []
        if of["bounds"]:
            predicates.append(f"Self: {printer.bounds(of['bounds'])}")
        for member in members:
            name, (kind, item) = member["name"], variant(member["inner"])
            if kind == "assoc_type":
                params.append(name)
                predicates.append(f"{name}: {printer.bounds(item['bounds'])}")
                body.append(f"type {name} = {name};")
            elif kind == "assoc_const":
                body.append(f"const {name}: {printer.type(item['type'])} = panic!();")
            else:
                own, sig = printer.generics(item["generics"]), item["sig"]
                inputs = ", ".join(
                    f"{'self' if input == 'self' else '_'}: {printer.type(type)}"
                    for input, type in sig["inputs"]
                )
                head = f"{qualifiers(item['header'])}fn {name}{own.declared}({inputs})"
                result = (
                    "async { panic!() }" if "impl_trait" in (sig["output"] or {}) else "panic!()"
                )
                body.append(f"{head}{printer.returns(sig['output'])}{own.where} {{ {result} }}")
        generics += Generics((), tuple((name, name) for name in params), tuple(predicates))
        own_type = f"Own{angled(params)}"
        head = f"{'unsafe ' * of['is_unsafe']}impl{generics.declared} {applied} for {own_type}"
        declaration = f"struct {own_type}({', '.join(params)});"
        return f"{declaration} {head}{generics.where} {{ {' '.join(body)} }}"

    def member(
        self, printer: Printer, generics: Generics, label: str, owner: str, item: Json
    ) -> Iterator[Check]:
        name, (kind, of) = raw(item["name"]), variant(item["inner"])
        label, path = f"{label}::{name}", f"{owner}::{name}"
        if self.api.is_internal(label, item):
            return
        if kind == "function":
            yield label, partial(call, printer, generics, path, of)
        elif kind == "assoc_const":
            yield label, partial(value, printer, generics, path, of["type"], kind)
        elif of["bounds"]:
            yield label, partial(holds, generics, path, of, printer)

    def impls(self) -> Iterator[Check]:
        bounds: dict[tuple[str, Generics], list[str]] = defaultdict(list)
        for item in self.crate["index"].values():
            kind, of = variant(item["inner"])
            if kind != "impl" or item["crate_id"] or of["blanket_impl"] or of["is_negative"]:
                continue
            try:
                if of["trait"] is None:
                    yield from self.inherent(of)
                elif definition(self.crate, of["trait"]["id"])[-1] not in UNCHECKED_TRAITS:
                    owner, generics, bound = self.implemented(of)
                    bounds[owner, generics].append(bound)
            except Unnameable:
                continue
        for (owner, generics), traits in bounds.items():
            predicate = f"{owner}: {' + '.join(sorted(traits))}"
            yield f"{owner} (traits)", partial(implies, generics, predicate)

    def inherent(self, of: Json) -> Iterator[Check]:
        generics = self.printer.generics(of["generics"])
        owner = self.printer.renaming({"'_": "'this"}).type(of["for"])
        generics += Generics(("'this",) * ("'this" in owner))
        printer = self.printer.renaming({"Self": owner})
        for member in children(self.crate, of["items"]):
            yield from self.member(printer, generics, owner.split("<")[0], f"<{owner}>", member)

    def implemented(self, of: Json) -> tuple[str, Generics, str]:
        """Type, generics and trait of an impl, with `'static` for every lifetime."""
        params = [each["name"] for each in of["generics"]["params"] if "lifetime" in each["kind"]]
        printer = self.printer.renaming(dict.fromkeys([*params, "'_"], "'static"))
        owner = printer.type(of["for"])
        printer = printer.renaming({"Self": owner})
        constraints = [
            f"{each['name']} = {printer.type(each['inner']['assoc_type']['type'])}"
            for each in children(self.crate, of["items"])
            if "assoc_type" in each["inner"]
        ]
        generics = printer.generics(of["generics"])
        if of["is_synthetic"]:
            # The impl of an auto trait lacks the bounds of its type.
            [item] = children(self.crate, [of["for"]["resolved_path"]["id"]])
            own = printer.generics(variant(item["inner"])[1]["generics"])
            generics += Generics(predicates=own.predicates)
        types = [name for name, declared in generics.params if name == declared]
        generics += Generics(predicates=tuple(f"{name}: 'static" for name in types))
        return owner, generics, printer.path(of["trait"], constraints)


def call(printer: Printer, outer: Generics, path: str, function: Json) -> str:
    """A function with the released signature that calls today's."""
    own, sig = printer.generics(function["generics"]), function["sig"]
    generics, types, output = outer + own, [type for _, type in sig["inputs"]], printer
    inputs = list(map(printer.type, types))
    # A free function has no `self` to take elided lifetimes from.
    if types and sig["inputs"][0][0] == "self" and "borrowed_ref" in types[0]:
        output = printer.renaming({"'_": types[0]["borrowed_ref"]["lifetime"] or "'s"})
        if "'s" in output.returns(sig["output"]).replace("'static", ""):
            generics = Generics(("'s",)) + generics
            inputs[0] = output.type(types[0])
    declared = ", ".join(f"a{index}: {type}" for index, type in enumerate(inputs))
    passed = ", ".join(f"a{index}" for index in range(len(inputs)))
    body = f"{path}{own.turbofish}({passed}){'.await' * function['header']['is_async']}"
    if function["header"]["is_unsafe"]:
        body = f"unsafe {{ {body} }}"
    head = f"{qualifiers(function['header'])}fn f{generics.declared}({declared})"
    return f"{head}{output.returns(sig['output'])}{generics.where} {{ {body} }}"


def value(printer: Printer, generics: Generics, path: str, type: Json, kind: str) -> str:
    """The type of a constant or a static."""
    read = f"&{path}" if kind == "static" else f"&const {{ {path} }}"
    body = f"let _: *const {printer.type(type)} = {read};"
    return f"fn f{generics.declared}(){generics.where} {{ {body} }}"


def inferred(printer: Printer, type: Json) -> str:
    try:
        return printer.type(type)
    except Unnameable:
        return "_"


def holds(generics: Generics, owner: str, of: Json, printer: Printer) -> str:
    return implies(generics, f"{owner}: {printer.bounds(of['bounds'])}")


def implies(generics: Generics, predicate: str) -> str:
    """Compiles if the predicate follows from the generics."""
    needs = f"fn g{generics.declared}(){(generics + Generics(predicates=(predicate,))).where} {{}}"
    if not generics.params:
        return needs
    return f"{needs} fn f{generics.declared}(){generics.where} {{ g{generics.turbofish}() }}"


def is_provided(member: Json) -> bool:
    kind, of = variant(member["inner"])
    return bool(of[{"function": "has_body", "assoc_const": "value", "assoc_type": "type"}[kind]])


def nests_impl(member: Json) -> bool:
    output = member["inner"].get("function", {}).get("sig", {}).get("output") or {}
    return "impl_trait" not in output and "'impl_trait'" in repr(output)


def raw(name: str) -> str:
    return f"r#{name}" if name in ("type", "move", "ref", "match", "in", "gen") else name
