"""Everything that callboard reads from pydantic beyond its public API.

Most of these functions accept any class, so a renamed attribute would look like a class without that feature, and a
check of saved state would be skipped. `check_support` prevents that: it tries them on classes with known answers.
pydantic is optional, and is imported only if the application already uses it.
"""

import sys
from collections.abc import Mapping
from functools import cache
from operator import attrgetter
from typing import Annotated, Any, Generic, TypeVar

VERSION_MIN = (2, 14)
"""Later releases with the same major version are supported too. pyproject.toml declares the same range."""

_ENCODED_INPUT = frozenset({"Json", "EncodedStr", "EncodedBytes"})
_OWN_SCHEMA = ("__get_pydantic_core_schema__", "__get_validators__")
_UNSTABLE_TYPES = {
    **dict.fromkeys(("FutureDate", "FutureDatetime"), "once that time has passed: use date or datetime"),
    "PathType": "on a host with different files: use Path",
}
_Item = TypeVar("_Item")


# -- classes and their instances -----------------------------------------------------------------------------------


def is_model(kind: Any) -> bool:
    """Return whether a class is a pydantic model. pydantic dataclasses do not count."""
    return isinstance(kind, type) and hasattr(kind, "__pydantic_root_model__")


def is_root_model(kind: Any) -> bool:
    """Return whether a class, or the class of an instance, is a `RootModel`."""
    return getattr(kind, "__pydantic_root_model__", False)


def is_dataclass(kind: Any) -> bool:
    """Return whether a class is a pydantic dataclass, or inherits from one."""
    return hasattr(kind, "__pydantic_validator__") and not is_model(kind)


def has_schema(kind: Any) -> bool:
    """Return whether a class defines a pydantic core schema."""
    return hasattr(kind, "__get_pydantic_core_schema__") and "pydantic" in sys.modules


def has_config(kind: Any) -> bool:
    """Return whether a dataclass or TypedDict has pydantic settings."""
    return hasattr(kind, "__pydantic_config__")


def get_fields(kind: Any) -> Mapping[str, Any]:
    """Return the `FieldInfo` of each field of a model or a pydantic dataclass. Other classes have none."""
    return getattr(kind, "__pydantic_fields__", {})


def resolve_annotations(model: Any) -> dict[str, Any]:
    """Return the annotation of each of a model's fields, with its constraints."""
    if not model.__pydantic_complete__:
        model.model_rebuild()
    return {name: each.rebuild_annotation() for name, each in get_fields(model).items()}


def get_extra(value: Any) -> dict[str, Any] | None:
    """Return an object's undeclared fields, or None unless it is a model that keeps them."""
    return getattr(value, "__pydantic_extra__", None)


def get_extra_annotation(model: Any) -> Any:
    """Return the annotation of a complete model's `__pydantic_extra__`, which is a dict's, or None if it has none."""
    info = model.__pydantic_extra_info__
    return None if info is None else info.annotation


def list_private_attributes(model: Any) -> list[str]:
    """Return the names of a model's private attributes."""
    return list(model.__private_attributes__)


get_fields_set = attrgetter("__pydantic_fields_set__")
"""Returns an object's `model_fields_set`, without a call into Python."""


def get_validator(model: Any) -> Any:
    """Return a model's validator. Unlike `model_validate`, it cannot be overridden."""
    return model.__pydantic_validator__


def get_generic_origin(kind: Any) -> Any:
    """Return the class, treating a parameterized model such as `Page[int]` as `Page`."""
    return getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind


def get_type_variables(model: Any) -> tuple[Any, ...]:
    """Return the unbound type variables of a model."""
    return tuple(model.__pydantic_generic_metadata__["parameters"])


def is_builtin(definition: Any) -> bool:
    """Return whether pydantic itself defines a class or function."""
    return str(definition.__module__).startswith("pydantic.")


# -- the application's validators ----------------------------------------------------------------------------------


def has_custom_init(model: Any) -> bool:
    """Return whether a model overrides `__init__`."""
    return bool(model.__pydantic_custom_init__)


def runs_own_code(model: Any) -> bool:
    """Return whether decoding a model runs its validators, `__init__` or `model_post_init`."""
    has_init = has_custom_init(model) and not is_root_model(model)
    return _has_validators(model) or bool(model.__pydantic_post_init__) or has_init


def declares_validation(kind: Any) -> bool:
    """Return whether the body of an application's class has a schema or a decorated validator."""
    own: Mapping[str, Any] = {} if is_builtin(kind) else vars(kind)
    if own.keys() & _OWN_SCHEMA or any(type(each).__name__ == "PydanticDescriptorProxy" for each in own.values()):
        return True
    return "__pydantic_decorators__" in own and _has_validators(kind)  # pydantic may collect the decorators here


def _has_validators(kind: Any) -> bool:
    own = kind.__pydantic_decorators__
    return any((own.field_validators, own.model_validators, own.validators, own.root_validators))


def reads_raw_fields(kind: Any, metadata: tuple[Any, ...]) -> bool:
    """Return whether an annotated class has a validator that sees undeclared fields, and so can migrate them."""
    decorators = getattr(kind, "__pydantic_decorators__", None)
    if decorators and any(each.info.mode != "after" for each in decorators.model_validators.values()):
        return True
    return any(type(mark).__name__ in ("BeforeValidator", "WrapValidator") for mark in metadata)


def validates_calls(function: Any) -> bool:
    """Return whether a function is decorated with `validate_call`."""
    return hasattr(function, "raw_function")


# -- special types and the arguments of `Annotated` ----------------------------------------------------------------


def is_field(value: Any) -> bool:
    """Return whether a value is the result of `Field(...)`."""
    return isinstance(value, getattr(sys.modules.get("pydantic.fields"), "FieldInfo", ()))


def is_rule(mark: Any) -> bool:
    """Return whether pydantic uses this `Annotated` argument for validation."""
    kind = type(mark)
    if is_field(mark):
        return any(map(is_rule, mark.metadata))
    if marks_encoded_input(mark) or kind.__name__.endswith("Serializer"):
        return False
    is_constraint = any(base.__module__ in ("annotated_types", "pydantic._internal._fields") for base in kind.__mro__)
    return is_constraint or has_schema(mark)


def marks_encoded_input(mark: Any) -> bool:
    """Return whether an `Annotated` argument makes a field accept JSON or base64, and hold the decoded value."""
    return type(mark).__name__ in _ENCODED_INPUT


def is_json(kind: Any) -> bool:
    """Return whether a type is `Json` without an argument."""
    return getattr(kind, "__name__", "") == "Json" and has_schema(kind)


def is_missing(kind: Any) -> bool:
    """Return whether a type is the sentinel `MISSING`."""
    return kind is getattr(sys.modules.get("pydantic_core"), "MISSING", object())


def is_datetime(kind: Any) -> bool:
    """Return whether a type is a constrained datetime, such as `AwareDatetime`."""
    return getattr(kind, "__name__", "").endswith("Datetime")


def explain_instability(mark: Any) -> str | None:
    """Return when a type or an `Annotated` argument would reject a value that it accepts now, if ever."""
    return _UNSTABLE_TYPES.get(getattr(mark, "__name__", type(mark).__name__))


# -- the check of the installed release ----------------------------------------------------------------------------


def check_support(part: Any) -> None:
    """Raise TypeError if a class or an `Annotated` argument relies on a release of pydantic that is not supported."""
    if "pydantic" not in sys.modules:
        return
    # This must recognize pydantic's classes without the names that it is about to check.
    bases = (part if isinstance(part, type) else type(part)).__mro__
    if not any(is_builtin(base) or any(str(name).startswith("__pydantic") for name in vars(base)) for base in bases):
        return
    if problem := _find_problem():
        raise TypeError(f"callboard cannot use pydantic {sys.modules['pydantic'].VERSION}: {problem}")


@cache
def _find_problem() -> str | None:
    major, minor = VERSION_MIN
    version = tuple(map(int, sys.modules["pydantic"].VERSION.split(".")[:2]))
    if not VERSION_MIN <= version < (major + 1,):
        return f"install 'pydantic>={major}.{minor},<{major + 1}'"
    try:
        changed = ", ".join(name for name, is_right in _try_functions().items() if not is_right)
    except (AttributeError, LookupError) as error:
        changed = repr(error)
    return f"its internals have changed ({changed}); upgrade callboard, or downgrade pydantic" if changed else None


def _try_functions() -> dict[str, bool]:
    """Return whether each function of this module recognizes an example."""
    pydantic = sys.modules["pydantic"]

    class Page(pydantic.BaseModel, Generic[_Item], extra="allow"):  # type: ignore[name-defined, misc, call-arg]
        __pydantic_extra__: dict[str, int]
        size: int = 0

    class Cached(pydantic.BaseModel):  # type: ignore[name-defined, misc]
        _total: int = 0

    @pydantic.with_config({"strict": True})
    class Plain:
        migrate = pydantic.model_validator(mode="before")(lambda fields: fields)

    @pydantic.dataclasses.dataclass
    class Record:
        size: Annotated[int, pydantic.Field(gt=0)]
        migrate = pydantic.model_validator(mode="before")(lambda fields: fields)

    encoded = (pydantic.Json(), *pydantic.Base64Str.__metadata__, *pydantic.Base64Bytes.__metadata__)
    unstable = (pydantic.FutureDate, pydantic.FutureDatetime, *pydantic.FilePath.__metadata__)
    raw = [(Record, ()), (int, (pydantic.BeforeValidator(int),)), (int, (pydantic.WrapValidator(int),))]
    rules = (pydantic.Field(gt=0), pydantic.Field(pattern="a"), pydantic.AfterValidator(int))
    return {
        "is_model": is_model(Page) and not is_model(Record),
        "is_root_model": is_root_model(pydantic.RootModel[int]) and not is_root_model(Page),
        "is_dataclass": is_dataclass(Record),
        "has_schema": has_schema(Page) and has_schema(pydantic.AnyUrl),
        "has_config": has_config(Plain),
        "get_fields": bool(get_fields(Record)["size"].metadata),
        "resolve_annotations": resolve_annotations(Page) == {"size": int},
        "get_extra": get_extra(get_validator(Page).validate_python({"other": 1})) == {"other": 1},
        "get_extra_annotation": get_extra_annotation(Page) == dict[str, int],
        "list_private_attributes": list_private_attributes(Cached) == ["_total"],
        "get_fields_set": get_fields_set(Page(size=1)) == {"size"},
        "get_generic_origin": get_generic_origin(Page[int]) is Page,
        "get_type_variables": len(get_type_variables(Page)) == 1,
        "is_builtin": is_builtin(Page.__eq__),
        "runs_own_code": not runs_own_code(Page),
        "declares_validation": declares_validation(Plain) and declares_validation(Record),
        "reads_raw_fields": all(reads_raw_fields(kind, metadata) for kind, metadata in raw),
        "validates_calls": validates_calls(pydantic.validate_call(lambda: None)),
        "is_rule": all(map(is_rule, rules)) and not is_rule(pydantic.PlainSerializer(int)),
        "marks_encoded_input": all(map(marks_encoded_input, encoded)),
        "is_json": is_json(pydantic.Json),
        "is_missing": is_missing(pydantic.MISSING),
        "is_datetime": is_datetime(pydantic.AwareDatetime),
        "explain_instability": all(map(explain_instability, unstable)),
    }
