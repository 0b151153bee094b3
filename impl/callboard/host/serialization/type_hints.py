"""Parses type annotations for the modules that encode, check and generate values.

A `Shape` is a normalized annotation: aliases, `NewType`, `Annotated` and type variables are resolved, and dataclasses,
attrs, msgspec and pydantic classes share one representation.
"""

import dataclasses
import inspect
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from functools import cache, lru_cache
from types import NoneType, SimpleNamespace, UnionType
from typing import (
    Annotated,
    Any,
    ForwardRef,
    Literal,
    NoExtraItems,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

import attrs

from callboard.host.common import pydantic_internals

COMPILED_MAX = 4096
"""The size of each cache of compiled checks. An entry serves one class at one place of an annotation."""
SCALARS = frozenset({str, int, float, bool, bytes, NoneType})
DICTS = (dict, frozendict)
"""The built-in mappings. Neither is a subclass of the other."""
_QUALIFIERS = ("Final", "Required", "NotRequired", "ReadOnly")


@attrs.define(eq=False, repr=False)
class Shape:
    """A parsed annotation. The shape of a recursive class contains itself.

    Attributes:
        kind: The values' class, or `Any`, `Union` or `Literal`.
        parts: A class's fields by name, or type arguments by position.
        metadata: The `Annotated` metadata, such as constraints.
    """

    annotation: Any
    kind: Any = Any
    parts: dict[Any, Shape] = attrs.Factory(dict)
    metadata: tuple[Any, ...] = ()
    has_fields: bool = False
    choices: tuple[Any, ...] = ()
    """The values of a `Literal`."""
    _kinds: frozenset[Any] | None = None
    _has_objects: bool | None = None

    def walk(self, *, models: bool = True) -> Iterator[Shape]:
        """Yield this shape and each nested shape once, descending into pydantic models only if `models` is true."""
        seen, waiting = {self}, [self]
        while waiting:
            shape = waiting.pop()
            yield shape
            if models or not pydantic_internals.is_model(shape.kind):
                waiting += [part for part in dict.fromkeys(shape.parts.values()) if part not in seen]
                seen.update(waiting)

    @property
    def kinds(self) -> frozenset[Any]:
        """The kinds of this shape and all nested shapes."""
        if self._kinds is None:
            self._kinds = frozenset(each.kind for each in self.walk())
        return self._kinds

    @property
    def has_objects(self) -> bool:
        """Whether this shape or a part at any depth is a class with fields."""
        if self._has_objects is None:
            self._has_objects = any(each.has_fields for each in self.walk())
        return self._has_objects

    def get_part(self, key: object) -> Shape:
        """Return the shape of a field, item or mapping value, defaulting to `Any`."""
        if self.has_fields or (self.kind is tuple and ... not in self.parts):
            if issubclass(self.kind, tuple) and self.has_fields and isinstance(key, int):
                key = self.kind._fields[key]
            return self.parts.get(key, ANY)
        return self.parts.get(1, ANY) if is_subclass(self.kind, Mapping) else next(iter(self.parts.values()), ANY)

    def find_member(self, value: object) -> Shape:
        """Return the union member that matches `value`, or this shape if it is not a union."""
        kind: Any = type(value)
        return select_member(self, kind) if self.kind is Union else self


ANY = Shape(Any)


@lru_cache(maxsize=COMPILED_MAX)
def select_member(shape: Shape, kind: Any) -> Shape:
    """Return the union member for values of a class, or `shape` if it is not a union or has no such member."""
    if shape.kind is not Union:
        return shape
    members = [select_member(each, kind) for each in shape.parts.values()]
    kinds = {dict if is_typed_dict(each.kind) else each.kind: each for each in reversed(members)}
    if kind in kinds:
        return kinds[kind]
    return next((each for base, each in kinds.items() if is_subclass(kind, base)), kinds.get(Any, shape))


def list_members(shape: Shape, kind: Any) -> list[Shape]:
    """Like `select_member`, but return all candidates: pydantic accepts unions such as `list[int] | list[date]`."""
    first = select_member(shape, kind)
    members = [each for part in shape.parts.values() for each in list_members(part, kind)] if first is not shape else []
    return [first, *(each for each in members if each is not first and is_subclass(each.kind, kind))]


def build_shape(annotation: Any, made: dict[Any, Shape] | None = None) -> Shape:
    """Return the shape of an annotation.

    Args:
        annotation: The annotation to parse.
        made: The shapes already visited, so that recursive types terminate.

    Raises:
        NameError: A class has an annotation that its module does not define.
    """
    made = {} if made is None else made
    key = annotation if _is_hashable(annotation) else id(annotation)
    if key in made:
        return made[key]
    shape = made[key] = Shape(annotation)
    bare, shape.metadata = unwrap_annotation(annotation)
    shape.kind, arguments = get_origin(bare) or bare, get_args(bare)
    if shape.kind is UnionType:
        shape.kind = Union
    for part in (shape.kind, *shape.metadata):
        pydantic_internals.check_support(part)
    fields = _get_field_annotations(bare)
    if fields is not None:
        shape.has_fields, shape.parts = True, {name: build_shape(each, made) for name, each in fields.items()}
    elif shape.kind is Literal:
        shape.choices = arguments
    elif shape.kind is tuple and (bare is tuple or ... in arguments):
        shape.parts = {...: build_shape(arguments[0], made) if arguments else ANY}
    elif arguments:
        shape.parts = {place: build_shape(each, made) for place, each in enumerate(arguments)}
    elif (
        shape.kind in (list, set, frozenset, dict, frozendict)
        or getattr(shape.kind, "__module__", "") == "collections.abc"
    ):
        shape.parts = {0: ANY, 1: ANY} if is_subclass(shape.kind, Mapping) else {0: ANY}
    return shape


def unwrap_annotation(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return an annotation's underlying type and its `Annotated` metadata."""
    metadata: tuple[Any, ...] = ()
    while True:
        origin = get_origin(annotation) or annotation
        arguments = get_args(annotation)
        if origin is Annotated or (arguments and getattr(origin, "_name", None) in _QUALIFIERS):
            annotation, metadata = arguments[0], metadata + arguments[1:]
        elif type(origin).__name__ == "TypeAliasType":  # from typing or typing_extensions
            annotation = substitute(origin.__value__, dict(zip(origin.__type_params__, arguments, strict=False)))
        elif isinstance(annotation, TypeVar):
            annotation = annotation.__bound__ or Any
        elif hasattr(annotation, "__supertype__"):
            annotation = annotation.__supertype__
        elif isinstance(annotation, list):  # the parameters of a Callable
            return Any, metadata
        elif isinstance(annotation, str | ForwardRef):
            return ForwardRef, metadata
        else:
            return NoneType if annotation is None else Any if annotation is object else annotation, metadata


def _get_field_annotations(annotation: Any) -> dict[str, Any] | None:
    """Return the annotations of a class's stored fields, or None for other types."""
    kind = get_origin(annotation) or annotation
    if pydantic_internals.is_model(kind):
        return pydantic_internals.resolve_annotations(kind)
    if not isinstance(kind, type):
        return None
    names = kind.__annotations__ if is_typed_dict(kind) else getattr(kind, "_fields", None)
    if names is None and (names := get_attributes(kind)) is None:
        return None
    hints = {each.name: each.type or Any for each in attrs.fields(kind)} if attrs.has(kind) else {}
    hints |= get_type_hints(kind, localns=get_type_parameters(kind) or None, include_extras=True)
    for name, each in pydantic_internals.get_fields(kind).items():  # `= Field(...)` in a pydantic dataclass
        if each.metadata:
            hints[name] = Annotated[hints[name], *each.metadata]
    arguments = resolve_type_arguments(annotation)
    owners = {name: base for base in reversed(kind.__mro__) for name in getattr(base, "__annotations__", ())}
    return {name: substitute(hints.get(name, Any), arguments.get(owners.get(name), {})) for name in names}


def get_extra_annotation(shape: Shape) -> Any:
    """Return the annotation of the undeclared fields of a model or a TypedDict, defaulting to `Any`.

    Raises:
        NameError: The class's module does not define it.
    """
    if pydantic_internals.is_model(shape.kind):
        arguments = get_args(unwrap_annotation(pydantic_internals.get_extra_annotation(shape.kind))[0])
        return arguments[-1] if arguments else Any
    if is_typed_dict(shape.kind):  # its bases are not in its MRO, and it does not inherit the attribute
        for base, given in resolve_type_arguments(unwrap_annotation(shape.annotation)[0]).items():
            extra = getattr(base, "__extra_items__", NoExtraItems)
            if extra is not NoExtraItems:
                holder = SimpleNamespace(__annotations__={"extra": extra})
                names = getattr(sys.modules.get(base.__module__), "__dict__", {})
                hints = get_type_hints(holder, names, get_type_parameters(base), include_extras=True)
                return substitute(hints["extra"], given)
    return Any


@cache
def get_attributes(kind: Any) -> dict[str, str] | None:
    """Map a class's stored attributes to their encoded names, or return None if it declares no fields."""
    if pydantic_internals.is_model(kind):
        return {name: name for name in pydantic_internals.get_fields(kind)}
    if hasattr(kind, "__struct_encode_fields__"):
        return dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    if dataclasses.is_dataclass(kind):
        return {each.name: each.name for each in dataclasses.fields(kind)}
    if attrs.has(kind):
        return {each.name: each.name for each in attrs.fields(kind) if not each.name.startswith("_")}
    return None


@lru_cache(maxsize=COMPILED_MAX)
def list_init_variables(kind: Any) -> frozenset[str]:
    """Return the names of a dataclass's `InitVar`s, which its constructor takes but which are not fields."""
    if not isinstance(kind, type) or not dataclasses.is_dataclass(kind):
        return frozenset()
    pseudo_fields = kind.__dataclass_fields__.keys() - {field.name for field in dataclasses.fields(kind)}
    return frozenset(name for name in pseudo_fields if "InitVar" in str(kind.__dataclass_fields__[name].type))


def get_signature(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature, tolerating annotations that use names imported only for type checking."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def get_type_parameters(kind: type) -> dict[str, Any]:
    """Return the PEP 695 type parameters of a class and its bases, which are not in module scope."""
    return {each.__name__: each for base in reversed(kind.__mro__) for each in getattr(base, "__type_params__", ())}


def resolve_type_arguments(annotation: Any) -> dict[Any, dict[Any, Any]]:
    """Map type variables to their arguments, for a class and each of its generic bases."""
    kind = get_origin(annotation) or annotation
    own = dict(zip(getattr(kind, "__parameters__", ()), get_args(annotation), strict=False))
    found = {kind: own}
    for base in (*vars(kind).get("__orig_bases__", ()), *kind.__bases__):
        if isinstance(get_origin(base) or base, type):
            for each, arguments in resolve_type_arguments(base).items():
                found[each] = found.get(each) or {name: substitute(given, own) for name, given in arguments.items()}
    return found


def substitute(annotation: Any, arguments: Mapping[Any, Any]) -> Any:
    """Replace the type variables in an annotation."""
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    if not arguments:
        return annotation
    if pydantic_internals.is_model(annotation):
        variables = pydantic_internals.get_type_variables(annotation)
    else:
        variables = getattr(annotation, "__parameters__", ()) if get_origin(annotation) else ()
    return annotation[tuple(arguments.get(each, each) for each in variables)] if variables else annotation


def is_typed_dict(kind: Any) -> bool:
    """Return whether a class is a TypedDict from typing or typing_extensions."""
    return is_subclass(kind, dict) and hasattr(kind, "__required_keys__")


def is_subclass(kind: Any, base: Any) -> bool:
    """Like `issubclass`, but return False for annotations that are not classes."""
    try:
        return issubclass(kind, base)
    except TypeError:
        return False


def _is_hashable(annotation: Any) -> bool:
    try:
        hash(annotation)
    except TypeError:
        return False
    return True
