"""Prints the types, bounds and generics of rustdoc's JSON as Rust source."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import Any

Json = dict[str, Any]


def variant(value: Json | str) -> tuple[str, Any]:
    """The tag and the content of a serialized Rust enum."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


def angled(parts: Iterable[str]) -> str:
    joined = ", ".join(parts)
    return f"<{joined}>" if joined else ""


@dataclass(frozen=True)
class Generics:
    lifetimes: tuple[str, ...] = ()
    # Type and const parameters: name, and declaration without bounds.
    params: tuple[tuple[str, str], ...] = ()
    predicates: tuple[str, ...] = ()

    def __add__(self, other: "Generics") -> "Generics":
        return Generics(
            self.lifetimes + other.lifetimes,
            self.params + other.params,
            self.predicates + other.predicates,
        )

    @property
    def declared(self) -> str:
        return angled([*self.lifetimes, *(declared for _, declared in self.params)])

    @property
    def applied(self) -> str:
        return angled([*self.lifetimes, *(name for name, _ in self.params)])

    @property
    def turbofish(self) -> str:
        return "::" + angled(name for name, _ in self.params) if self.params else ""

    @property
    def where(self) -> str:
        return " where " + ", ".join(self.predicates) if self.predicates else ""


@dataclass(frozen=True)
class Printer:
    # The public path of an item, by its id.
    resolve: Callable[[int], str]
    # Replacements for `Self` and for lifetimes. `'_` stands for every elided lifetime.
    names: dict[str, str] = field(default_factory=dict)

    def renaming(self, names: dict[str, str]) -> "Printer":
        return replace(self, names=self.names | names)

    def name(self, name: str) -> str:
        return self.names.get(name, name)

    def type(self, value: Json) -> str:
        kind, of = variant(value)
        match kind:
            case "resolved_path":
                return self.path(of)
            case "generic":
                return self.name(of)
            case "primitive":
                return "!" if of == "never" else str(of)
            case "tuple":
                return f"({', '.join(map(self.type, of))}{',' * (len(of) == 1)})"
            case "slice":
                return f"[{self.type(of)}]"
            case "array":
                return f"[{self.type(of['type'])}; {of['len']}]"
            case "borrowed_ref":
                lifetime = self.name(of["lifetime"] or "'_")
                lifetime = "" if lifetime == "'_" else f"{lifetime} "
                return f"&{lifetime}{'mut ' * of['is_mutable']}{self.pointee(of['type'])}"
            case "raw_pointer":
                return f"*{'mut' if of['is_mutable'] else 'const'} {self.pointee(of['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(of)}"
            case "dyn_trait":
                parts = [self.binder(each) + self.path(each["trait"]) for each in of["traits"]]
                parts += [self.name(of["lifetime"])] if of["lifetime"] else []
                return f"dyn {' + '.join(parts)}"
            case "function_pointer":
                inputs = [input for _, input in of["sig"]["inputs"]]
                call = self.call(inputs, of["sig"]["output"])
                return f"{self.binder(of)}{qualifiers(of['header'])}fn{call}"
            case "qualified_path":
                owner = self.type(of["self_type"])
                if of["trait"] and of["trait"]["path"]:
                    owner = f"<{owner} as {self.path(of['trait'])}>"
                return f"{owner}::{of['name']}{self.arguments(of['args'])}"
        raise NotImplementedError(f"the type {value}")

    def pointee(self, value: Json) -> str:
        text = self.type(value)
        return f"({text})" if text.startswith(("dyn ", "impl ")) and " + " in text else text

    def path(self, path: Json, constraints: Iterable[str] = ()) -> str:
        return self.resolve(path["id"]) + self.arguments(path["args"], constraints)

    def arguments(self, value: Json | None, constraints: Iterable[str] = ()) -> str:
        if value is None:
            return angled(constraints)
        kind, of = variant(value)
        if kind == "parenthesized":
            return self.call(of["inputs"], of["output"])
        parts = [self.term(argument) for argument in of["args"]]
        for constraint in of["constraints"]:
            kind, to = variant(constraint["binding"])
            bound = f" = {self.term(to)}" if kind == "equality" else f": {self.bounds(to)}"
            parts.append(constraint["name"] + bound)
        return angled([*parts, *constraints])

    def term(self, value: Json) -> str:
        kind, of = variant(value)
        if kind == "type":
            return self.type(of)
        return self.name(of) if kind == "lifetime" else str(of["value"] or of["expr"])

    def call(self, inputs: list[Json], output: Json | None) -> str:
        # Lifetimes that are elided in here belong to this call.
        inner = self.renaming({"'_": "'_"})
        return f"({', '.join(map(inner.type, inputs))}){inner.returns(output)}"

    def returns(self, output: Json | None) -> str:
        return f" -> {self.type(output)}" if output else ""

    def binder(self, of: Json) -> str:
        names = [param["name"] for param in of["generic_params"]]
        return f"for{angled(names)} " if names else ""

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(map(self.bound, bounds))

    def bound(self, value: Json) -> str:
        kind, of = variant(value)
        if kind == "outlives":
            return self.name(of)
        if kind == "use":
            return f"use<{', '.join(self.name(variant(captured)[1]) for captured in of)}>"
        modifier = "?" if of["modifier"] == "maybe" else ""
        return self.binder(of) + modifier + self.path(of["trait"])

    def generics(self, generics: Json) -> Generics:
        """Leaves out the lifetimes that are replaced, and the parameters of `impl Trait`."""
        lifetimes, params, predicates = [], [], []
        for param in generics["params"]:
            name, (kind, of) = param["name"], variant(param["kind"])
            if kind == "lifetime" and name not in self.names and name != "'_":
                lifetimes.append(name)
                predicates += [f"{name}: {self.name(other)}" for other in of["outlives"]]
            elif kind == "const":
                params.append((name, f"const {name}: {self.type(of['type'])}"))
            elif kind == "type" and not of["is_synthetic"]:
                params.append((name, name))
                predicates += [f"{name}: {self.bounds(of['bounds'])}"] if of["bounds"] else []
        for kind, of in map(variant, generics["where_predicates"]):
            if kind == "lifetime_predicate":
                outlives = " + ".join(map(self.name, of["outlives"]))
                predicates.append(f"{self.name(of['lifetime'])}: {outlives}")
            else:
                bounded = self.binder(of) + self.type(of["type"])
                predicates.append(f"{bounded}: {self.bounds(of['bounds'])}")
        return Generics(tuple(lifetimes), tuple(params), tuple(predicates))


def qualifiers(header: Json) -> str:
    """What precedes `fn`."""
    words = [word for word in ("const", "async", "unsafe") if header[f"is_{word}"]]
    abi = variant(header["abi"])[0]
    return "".join(f"{word} " for word in words) + f'extern "{abi}" ' * (abi != "Rust")
