"""Generated values of generated classes come back with the same shared objects, set fields and offsets."""

from collections import Counter, defaultdict
from dataclasses import field, make_dataclass
from datetime import datetime, timedelta, timezone
from random import Random
from typing import Any, NamedTuple, get_args, get_origin

import attrs
import msgspec
import pydantic

from callboard.host.actor.state import Persistent

LIBRARIES = ("dataclass", "attrs", "struct", "array", "tuple", "model", "pydantic dataclass")


class Generator:
    """Makes a few classes that contain each other, and values in which mutable objects recur."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.fields, self.mutable, self.made = {}, set(), defaultdict(list)
        self.kinds = [int, str, datetime, list[int], dict[str, Any], set[int]]
        self.foreign = set()
        """The annotations that contain an attrs or msgspec class, which pydantic cannot decode."""
        self.libraries = self.random.choice([LIBRARIES[:6], ("dataclass", "tuple", *LIBRARIES[5:])])
        for _ in range(4):
            self.add_class()

    def add_class(self):
        library = self.random.choice(self.libraries)
        usable = [each for each in self.kinds if library not in LIBRARIES[5:] or each not in self.foreign]
        fields = {f"f{index}": self.random.choice(usable + usable[-4:]) for index in range(self.random.randint(1, 3))}
        is_frozen = library == "tuple" or self.random.random() < 0.25
        kind = make_class(library, f"Class{len(self.fields)}", fields, is_frozen)
        self.fields[kind] = fields
        if not is_frozen:
            self.mutable.add(kind)
        new = [kind, self.random.choice([list[kind], dict[str, kind], dict[int, kind], tuple[kind, list[int]]])]
        self.kinds += new
        if library in ("attrs", "struct", "array") or self.foreign & {*fields.values()}:
            self.foreign.update(new)

    def make_root(self):
        """Return the class of a state, a class that lacks its last field, and a value."""
        fields = {f"f{index}": self.random.choice(self.kinds[3:] + self.kinds[-4:] * 2) for index in range(4)}
        kind = make_class("dataclass", "Root", fields, False)
        older = make_class("dataclass", "Root", dict(list(fields.items())[:-1]), False)
        self.fields[kind] = fields
        self.mutable.add(kind)
        return kind, older, kind(**{name: self.make(each) for name, each in fields.items()})

    def make(self, kind):
        if self.made[kind] and self.random.random() < 0.3:
            return self.random.choice(self.made[kind])
        self.made[kind].append(value := self.make_new(kind))
        return value

    def make_new(self, kind):
        random, origin, parts = self.random, get_origin(kind), get_args(kind)
        size = random.randint(0, 3)
        if kind in (int, str):
            return kind(size)
        if kind is datetime:
            return datetime(2027, 1, 1, tzinfo=timezone(timedelta(minutes=random.choice([0, 120, -330]))))
        if kind is Any:
            return self.make(random.choice([int, list[int]]))
        if origin in (list, set):
            return origin(self.make(parts[0]) for _ in range(size))
        if origin is dict:
            return {parts[0](key): self.make(parts[1]) for key in random.sample(range(9), size)}
        if origin is tuple:
            return tuple(map(self.make, parts))
        given = {name: self.make(each) for name, each in self.fields[kind].items() if random.random() < 0.8}
        value = kind(**given)
        if issubclass(kind, pydantic.BaseModel) or pydantic.dataclasses.is_pydantic_dataclass(kind):
            vars(value).update(given)  # validation copies collections
        return value

    def describe(self, value, numbers):
        """Return a tree in which each mutable object has the number of its first occurrence."""
        kind = type(value)
        is_mutable = kind in self.mutable or kind in (list, dict, set)
        number = numbers.setdefault(id(value), len(numbers)) if is_mutable else None
        if kind in self.fields:
            parts = [self.describe(getattr(value, name), numbers) for name in self.fields[kind]]
            return kind.__name__, number, sorted(getattr(value, "model_fields_set", ())), parts
        if kind is dict:
            return number, {key: self.describe(each, numbers) for key, each in value.items()}
        if kind in (list, tuple, set):
            return number, [self.describe(each, numbers) for each in (sorted(value) if kind is set else value)]
        return value.isoformat() if kind is datetime else value


def make_class(library, name, fields, is_frozen):
    optional = {key: each | None for key, each in fields.items()}
    if library == "attrs":
        made = {key: attrs.field(type=each, default=None) for key, each in optional.items()}
        return attrs.make_class(name, made, frozen=is_frozen, slots=True)
    if library in ("struct", "array"):
        options = {"array_like": True, "tag": True} if library == "array" else {"rename": "upper"}
        return msgspec.defstruct(name, [(*each, None) for each in optional.items()], frozen=is_frozen, **options)
    if library == "tuple":
        kind = NamedTuple(name, list(optional.items()))
        kind.__new__.__defaults__, kind._field_defaults = (None,) * len(fields), dict.fromkeys(fields)
        return kind
    if library == "model":
        made = {key: (each, None) for key, each in optional.items()}
        return pydantic.create_model(name, __config__={"frozen": is_frozen}, **made)
    kind = make_dataclass(name, [(*each, field(default=None)) for each in optional.items()], frozen=is_frozen)
    return kind if library == "dataclass" else pydantic.dataclasses.dataclass(kind, frozen=is_frozen)


def walk_marks(seed):
    """Save a value, and check what a load, an upgrade and a save by an older release make of it."""
    generator = Generator(seed)
    kind, older, value = generator.make_root()
    declared, old = Persistent(kind, 1, None), Persistent(older, 1, None)
    expected, stored = generator.describe(value, {}), declared.encode(value)
    declared.check(value, stored, b"")

    loaded = old.decode(stored)
    resaved, _ = old.restore_fields([old.find_unknown_fields(loaded, stored)], loaded, old.encode(loaded))
    results = {
        "a load": declared.decode(stored),
        "an upgrade": Persistent(kind, 2, lambda _, plain: plain).decode(stored),
        "a save by an older release": declared.decode(resaved),
    }
    for event, back in results.items():
        assert generator.describe(back, {}) == expected, f"seed {seed}: the value differs after {event}"
    return Counter({"values with marks": int(stored[1] == 0x93)})
