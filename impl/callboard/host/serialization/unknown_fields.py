"""Fields of stored or received objects that the classes of this release do not have.

They come from a newer release, which was rolled back or runs beside this one, or from an older one whose class had more
fields. The host stores them again with the known fields, and sends them on when a turn returns the object or passes it
to another actor. They belong to the object that they came with: they stay with it when the application sorts or filters
a list, or moves the object, and go when it removes the object.

An application may also replace an object instead of changing it. So a new object takes over the unknown fields of a
former one if one attribute has the same value in both and in no other object, as after
`dataclasses.replace`. It also takes them over if the former one is gone or has the same `id`, and it has that one's
place: the same attribute, the same key of a dict, or in a list the same neighbour before it and at least one equal
field. Neither applies if the two objects differ in a field `id`.

The host drops an unknown field if a validator would overwrite a known field with it, as in a rename.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain, islice, repeat
from typing import Any

from attrs import frozen

from callboard.host.common.logs import get_logger
from callboard.host.serialization.encoding import decode_plain, encode, encode_message
from callboard.host.serialization.round_trip import Codec
from callboard.host.serialization.type_hints import get_attributes

log = get_logger(__name__)

TRIALS_MAX = 64
"""How many field names the host tests when unknown fields overwrite known fields. It drops the untested fields."""


@frozen(eq=False)
class _Node:
    """An object, a dict or a list, with its encoding and the nodes of its parts, by attribute, key or index."""

    value: Any
    plain: Any
    parts: dict[Any, _Node]

    def walk(self) -> Iterator[_Node]:
        """This node, and its parts at every depth."""
        yield self
        for part in self.parts.values():
            yield from part.walk()

    @property
    def id(self) -> str | int | bytes | None:
        """The encoded field `id`; None if the object has none, or an empty one."""
        found = self.plain.get(_get_id_name(self.value)) if isinstance(self.plain, dict) else None
        return found if isinstance(found, str | int | bytes) and found != "" else None


class UnknownFields:
    """The unknown fields of all objects in `value`, whose encoding is `plain`.

    `is_state`: the value is a persistent attribute, whose parts have places. `earlier`: the unknown fields that were
    put into `plain`, if `value` was not decoded just now.
    """

    def __init__(self, value: Any, plain: Any, *, is_state: bool, earlier: Collection[UnknownFields] = ()) -> None:
        root = _build_node(value, plain, is_decoded=not earlier)
        self._root = root if is_state else None
        self._nodes = {id(node.value): node for node in root.walk()}
        """By the `id` of the value, which stays that value's because the node refers to it."""
        self._fields = {node: fields for node in self._nodes.values() if (fields := _select_unknown(node))}
        self._classes = {type(node.value) for node in self._fields}
        nodes = self._nodes.values() if self._fields else ()
        owned = [(name, own, node) for node in nodes for name, own in _get_identifying_values(node)]
        owners = Counter((name, id(own)) for name, own, _ in owned)
        self._origins: dict[tuple[Any, int], tuple[Any, _Node]] = {
            key: (own, node)
            for name, own, node in owned
            # What the application has assigned may be a constant, which it gives to other objects later.
            if owners[key := (name, id(own))] == 1 and (not earlier or any(key in each._origins for each in earlier))  # noqa: SLF001
        }
        """By an attribute and the `id` of a value that no other object has there: where a copy got the value from."""

    def __bool__(self) -> bool:
        return bool(self._fields)

    def forget_shared(self, twin: Any) -> None:
        """Ignore shared values, such as those of a `Literal`, when recognising copies. `twin` is a second decoding
        of the same bytes: a value is shared if both decodings hold the identical object."""
        for node in _build_node(twin, decode_plain(encode(twin))).walk():
            for name, own in _get_identifying_values(node):
                self._origins.pop((name, id(own)), None)

    def restore(self, value: Any, plain: Any, *, is_state: bool) -> list[tuple[_Node, str]]:
        """Add the unknown fields to `plain`, the encoding of a present value. Returns their nodes and names."""
        root, added = _build_node(value, plain), []
        formers = {node: former for node in root.walk() if (former := self._find_original(node)) is not None}
        # An id of 0 may mean "no id yet", so the outermost object keeps its fields when it gets a real id.
        if is_state and self._root is not None and not (self._root.id and _has_another_id(root, self._root)):
            formers.setdefault(root, self._root)
        present = set(formers.values())
        for node in root.walk():
            former = formers.get(node)
            if former is None or type(former.plain) is not type(node.plain):
                continue
            for part, replaced in _find_replacements(node, former, formers, present):
                if not _has_another_id(part, replaced) and (replaced not in present or replaced.id):
                    formers.setdefault(part, replaced)
            if type(former.value) is type(node.value):
                for name, field in self._fields.get(former, {}).items():
                    if name not in node.plain:
                        node.plain[name] = field
                        added.append((node, name))
        return added

    def may_inherit(self, value: Any, payload: bytes) -> bool:
        """Whether `value` holds a new object that may replace one with unknown fields. `payload` encodes `value`."""
        nodes = _build_node(value, decode_plain(payload)).walk()
        return any(type(node.value) in self._classes and self._find_original(node) is None for node in nodes)

    def _find_original(self, node: _Node) -> _Node | None:
        """The node of the very same object, or of the one that it is a copy of."""
        if id(node.value) in self._nodes:
            return self._nodes[id(node.value)]
        keys = ((name, id(own)) for name, own in _get_identifying_values(node))
        origins = (self._origins[key][1] for key in keys if key in self._origins)
        alike = (each for each in origins if type(each.value) is type(node.value))
        return next((each for each in alike if not _has_another_id(node, each)), None)


def find_unknown_fields(
    value: Any, payload: bytes, decode: Callable[[bytes], Any], *, is_state: bool
) -> UnknownFields | None:
    """Return the fields of `payload` that the decoded `value` lacks, or None. Raises what `decode` raises, and
    ValueError if a Struct that is stored as an array has more fields than its class."""
    if (encode if is_state else encode_message)(value) == payload:
        return None
    if found := UnknownFields(value, decode_plain(payload), is_state=is_state):
        found.forget_shared(decode(payload))
    return found or None


def merge_unknown_fields(
    value: Any, payload: bytes, found: Iterable[UnknownFields], decode: Callable[[bytes], Any], *, is_state: bool
) -> Any:
    """Return the plain form of `payload`, the encoding of `value`, with the unknown fields of its objects. Leaves out
    the fields that would change what `decode` makes of it. Raises what `decode` raises for `payload`."""
    plain = decode_plain(payload)
    added = [field for unknown in found for field in unknown.restore(value, plain, is_state=is_state)]
    if not added or (loaded := _reencode(plain, decode)) == payload:
        return plain
    if loaded == (without := encode(decode(payload))):  # decoding alone may change `payload`: sets have no order
        return plain
    one, two = decode_plain(without), decode_plain(encode(decode(payload)))

    def keeps_known_fields() -> bool:
        back = _reencode(plain, decode)
        return back is not None and _preserves_known_fields(decode_plain(back), one, two, plain)

    if not keeps_known_fields():
        _drop_overwriting(added, keeps_known_fields)
    return plain


def _drop_overwriting(added: list[tuple[_Node, str]], keeps_known_fields: Callable[[], bool]) -> None:
    """Remove the added fields from their nodes, then restore each name that leaves the known fields unchanged."""
    removed: dict[tuple[type, str], dict[_Node, Any]] = defaultdict(dict)
    for node, name in added:
        removed[type(node.value), name][node] = node.plain.pop(name)
    for (_, name), fields in islice(removed.items(), TRIALS_MAX):
        for node, field in fields.items():
            node.plain[name] = field
        if not keeps_known_fields():
            for node in fields:
                del node.plain[name]
    for kind, _ in islice(removed, TRIALS_MAX, None):
        _warn_of_untested(kind.__qualname__)


@cache  # once for each class
def _warn_of_untested(kind: str) -> None:
    reason = f"a validator reads unknown fields, and the value has more than {TRIALS_MAX} different ones"
    log.warning("the host drops unknown fields", of_class=kind, reason=reason)


def _preserves_known_fields(back: Any, one: Any, two: Any, given: Any) -> bool:
    """Whether the unknown fields in `given` leave all known fields unchanged. All arguments are plain forms.

    `back` was decoded from `given`. `one` and `two` were decoded without unknown fields; where these two differ, a
    class computes a new default each time, and any value passes. A dict of `back` may keep extra keys of `given`.
    """
    if type(back) is type(one) is type(two) is dict:
        given = given if isinstance(given, dict) else {}
        has_keys = one.keys() <= back.keys() <= one.keys() | given.keys()
        return has_keys and all(
            _preserves_known_fields(back[key], one[key], two.get(key), given.get(key)) for key in one
        )
    if type(back) is type(one) is type(two) is list:
        items = chain(given if isinstance(given, list) else (), repeat(None))
        return len(back) == len(one) and all(map(_preserves_known_fields, back, one, two, items))
    return encode(back) == encode(one) or encode(one) != encode(two)


def _reencode(plain: Any, decode: Callable[[bytes], Any]) -> bytes | None:
    """Encode the value that `decode` makes of `plain`. None if a class refuses it."""
    try:
        return encode(decode(encode(plain)))
    except Exception:  # noqa: BLE001  # whatever a class raises
        return None


def _get_id_name(value: Any) -> str:
    """The name of the field `id` in an object's encoding. A Struct may rename the field."""
    return (get_attributes(value.__class__) or {}).get("id", "id")


def _has_another_id(node: _Node, former: _Node) -> bool:
    """Whether a former object had a value in a field `id`, and a new object has another one."""
    return former.id not in (None, node.id)


def _find_replacements(
    node: _Node, former: _Node, formers: dict[_Node, _Node], present: set[_Node]
) -> list[tuple[_Node, _Node]]:
    """Pair the parts of a node with the former parts whose places they have."""
    if isinstance(node.plain, dict):
        return [(part, former.parts[key]) for key, part in node.parts.items() if key in former.parts]
    gaps: dict[_Node | None, tuple[list[_Node], list[_Node]]] = defaultdict(lambda: ([], []))
    """New items, and those that are gone, by the former item before them that is still there."""
    before = None
    for part in node.parts.values():
        if part in formers:
            before = formers[part]
        else:
            gaps[before][0].append(part)
    before = None
    for part in former.parts.values():
        if part in present:
            before = part
        else:
            gaps[before][1].append(part)
    return [pair for new, gone in gaps.values() if new and gone for pair in _pair_items(new, gone)]


def _pair_items(new: list[_Node], gone: list[_Node]) -> list[tuple[_Node, _Node]]:
    """Pair new items of a list with the items that they replace: by the first of the fields that pair most of them
    without doubt, as an id does, or else in their order."""
    pairs: list[tuple[_Node, _Node]] = []
    first, former = new[0].plain, gone[0].plain
    for name in filter(former.__contains__, first) if isinstance(first, dict) and isinstance(former, dict) else ():
        of_new, of_gone = _index_by_field(new, name), _index_by_field(gone, name)
        by_name = [(item, of_gone[key]) for key, item in of_new.items() if key in of_gone]
        pairs = max(pairs, [pair for pair in by_name if not _has_another_id(*pair)], key=len)
    if len(pairs) < len(new) == len(gone):
        in_order = [pair for pair in zip(new, gone, strict=True) if _is_similar(pair[0].plain, pair[1].plain)]
        return max(pairs, [pair for pair in in_order if not _has_another_id(*pair)], key=len)
    return pairs


def _index_by_field(items: list[_Node], name: str) -> dict[bytes, _Node]:
    """The items by the encoded value of a field; none if two of them have the same."""
    found = {encode(item.plain.get(name)): item for item in items if isinstance(item.plain, dict)}
    return found if len(found) == len(items) else {}


def _is_similar(plain: Any, former: Any) -> bool:
    """Whether two encoded objects have an equal field. Lists, and objects that only hold others, count as alike."""
    if not isinstance(plain, dict) or not isinstance(former, dict):
        return True
    simple = [name for name, part in plain.items() if name in former and not isinstance(part, dict | list)]
    return not simple or any(encode(plain[name]) == encode(former[name]) for name in simple)


def _build_node(value: Any, plain: Any, *, is_decoded: bool = False) -> _Node:
    """Build the nodes of a value. `is_decoded`: `value` was decoded from `plain`, so items may have moved."""
    if getattr(value, "__pydantic_root_model__", False):
        return _build_node(value.root, plain, is_decoded=is_decoded)
    parts: Iterable[tuple[Any, Any, Any]] = ()
    if isinstance(plain, list):
        parts = [(index, *item) for index, item in enumerate(_list_items(value, plain, is_decoded=is_decoded))]
    elif isinstance(plain, dict) and isinstance(value, Mapping):
        names = zip(value.items(), _get_stored_keys(value, plain), strict=True)
        parts = [(key, part, plain[name]) for (key, part), name in names if name in plain]
    elif isinstance(plain, dict):
        stored = (get_attributes(value.__class__) or {}).items()
        parts = [(name, getattr(value, own), plain[name]) for own, name in stored if name in plain]
    # Empty lists have nothing to keep, and all empty tuples are one object.
    compound = [(key, part, each) for key, part, each in parts if isinstance(each, dict | list) and each != []]
    return _Node(value, plain, {key: _build_node(part, each, is_decoded=is_decoded) for key, part, each in compound})


def _get_stored_keys(value: Mapping[Any, Any], plain: dict[Any, Any]) -> Iterable[Any]:
    """The keys of a dict as `plain` has them: a date is text there, and a validator may have changed a key."""
    if value.keys() <= plain.keys():
        return value
    keys: dict[Any, None] = decode_plain(encode(dict.fromkeys(value)))
    if len(keys) == len(value) and keys.keys() <= plain.keys():
        return keys
    return plain if len(plain) == len(value) else value


def _list_items(value: Any, plain: list[Any], *, is_decoded: bool) -> Iterable[tuple[Any, Any]]:
    """The items of a list, a tuple or a set with their encodings."""
    if isinstance(value, set | frozenset):  # what is stored has the order of another process
        compound = [each for each in plain if isinstance(each, dict | list)]
        own, codecs = {each: each for each in value}, list(map(Codec, set(map(type, value)))) if compound else []
        found = [(own[made], each) for each in compound for made in _instantiate(each, codecs) if made in own]
        return found or _match_items(list(value), plain)  # the class of a tuple does not say how to decode its items
    if hasattr(value, "__struct_fields__"):  # a Struct that is stored as an array
        names, stored = value.__struct_fields__, plain[value.__struct_config__.tag is not None :]
        if len(stored) > len(names):
            raise ValueError(f"{type(value).__qualname__} has {len(stored)} fields; this host knows {len(names)}")
        return zip((getattr(value, name) for name in names), stored, strict=False)
    if not isinstance(value, Sequence):
        return ()
    return _match_items(list(value), plain) if is_decoded else zip(value, plain, strict=False)


def _match_items(items: list[Any], stored: list[Any]) -> Iterable[tuple[Any, Any]]:
    """Pair items with the encodings that they were decoded from. A validator may have sorted, filtered or changed them.

    An item keeps its position if no value there contradicts it. The others are paired by `id`, then by their values,
    and last by their positions. The stored order wins if it makes at least as many values agree.
    """
    if not any(isinstance(each, dict | list) for each in stored):
        return ()
    encoded, has_sets = decode_plain(encode(items)), any(isinstance(each, set | frozenset) for each in items)
    if len(items) == len(stored) and (has_sets or all(map(_is_part, encoded, stored))):
        return zip(items, stored, strict=True)
    new, old = ({at: dict(_collect_leaves(each)) for at, each in enumerate(side)} for side in (encoded, stored))
    # The two unions are equal only if the items agree in each field that both have.
    paired = {at: at for at in new.keys() & old.keys() if new[at] | old[at] == old[at] | new[at]}
    in_new, in_old = ({leaf for each in side.values() for leaf in each.items()} for side in (new, old))
    common, id_paths = in_new & in_old, {(_get_id_name(each),) for each in items}
    keys: list[Callable[[int, dict[Any, bytes]], Any]] = [
        lambda _, leaves: next((leaves[path] for path in leaves if path in id_paths), None),
        lambda _, leaves: frozenset(common.intersection(leaves.items())) or None,
        lambda at, _: at if len(new) == len(old) else None,
    ]
    for key in keys:
        waiting = defaultdict(list)
        for at in sorted(old.keys() - paired.values(), reverse=True):
            waiting[key(at, old[at])].append(at)
        waiting.pop(None, None)
        for at in sorted(new.keys() - paired.keys()):
            if candidates := waiting[key(at, new[at])]:
                paired[at] = candidates.pop()
    if len(new) >= len(old):
        unmoved = {at: at for at in old}
        paired = max(unmoved, paired, key=lambda each: sum(len(new[at].items() & old[each[at]].items()) for at in each))
    return [(items[at], stored[paired[at]]) for at in sorted(paired)]


def _is_part(plain: Any, stored: Any) -> bool:
    """Whether an encoded item equals a stored one, apart from further fields of the stored item itself."""
    return bool(plain.items() <= stored.items() if type(plain) is type(stored) is dict else plain == stored)


def _collect_leaves(plain: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], bytes]]:
    """The encoded simple values of an item, by their paths. Leaves out inner lists, which may be sets."""
    if isinstance(plain, dict) or (isinstance(plain, list) and not path):
        for key, part in plain.items() if isinstance(plain, dict) else enumerate(plain):
            yield from _collect_leaves(part, (*path, key))
    elif not isinstance(plain, list):
        yield path, encode(plain)


def _instantiate(plain: Any, codecs: list[Codec]) -> Iterator[Any]:
    """The object that has this encoding, made anew, for each of the classes that can be made of it."""
    for codec in codecs:
        with suppress(Exception):  # whatever a class raises
            made = codec.decode(encode(plain))
            hash(made)
            yield made


def _select_unknown(node: _Node) -> dict[str, Any]:
    """The fields that the class of an object does not have."""
    value, plain = node.value, node.plain
    if not isinstance(plain, dict):
        return {}
    if isinstance(value, Mapping):
        return {} if len(value) == len(plain) else {name: plain[name] for name in plain if name not in value}
    known = get_attributes(value.__class__)
    if known is None or getattr(value, "__pydantic_extra__", None) is not None:
        return {}  # the model keeps them itself
    tag = value.__struct_config__.tag_field if hasattr(value, "__struct_config__") else None
    return {name: part for name, part in plain.items() if name != tag and name not in known.values()}


def _get_identifying_values(node: _Node) -> list[tuple[Any, Any]]:
    """The names and values of an object's attributes that show whether another object is a copy of it. A field that its
    encoding does not have has the default value, which other objects have too."""
    if not isinstance(node.plain, dict):
        return []
    if isinstance(node.value, Mapping):
        return list(node.value.items())
    stored = (get_attributes(node.value.__class__) or {}).items()
    return [(name, getattr(node.value, own)) for own, name in stored if name in node.plain]
