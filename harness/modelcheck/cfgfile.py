"""Reading and narrowing TLC configuration files (.cfg)."""

from __future__ import annotations

import re

import attrs

from harness.modelcheck.tlamodule import blank
from harness.modelcheck.tools import TlaError

_SECTION = re.compile(
    r"(?<![\w<-])(SPECIFICATION|INIT|NEXT|CONSTANTS?|INVARIANTS?|PROPERTY|PROPERTIES|(?:ACTION_)?CONSTRAINTS?|SYMMETRY"
    r"|VIEW|CHECK_DEADLOCK)(?!\w)"
)
_CONSTANT = re.compile(r"(\w+)\s*(=|<-)\s*(.*?)\s*(?=\w+\s*(?:=|<-)|$)", re.DOTALL)
_CHECKS = {"INVARIANT", "PROPERTY"}


@attrs.frozen
class Cfg:
    """A configuration as its sections in order: (keyword in the singular, text)."""

    sections: tuple[tuple[str, str], ...]

    def names(self, keyword: str) -> tuple[str, ...]:
        """The names listed under all sections of this keyword (singular)."""
        return tuple(name for kind, text in self.sections if kind == keyword for name in text.split())

    @property
    def invariants(self) -> tuple[str, ...]:
        """State invariants."""
        return self.names("INVARIANT")

    @property
    def properties(self) -> tuple[str, ...]:
        """Action and temporal properties."""
        return self.names("PROPERTY")

    @property
    def constants(self) -> dict[str, tuple[str, str]]:
        """For each constant, and each definition that is replaced: ("=", value) or ("<-", definition).

        Raises:
            TlaError: a constant has no value.
        """
        text = "\n".join(text for kind, text in self.sections if kind == "CONSTANT")
        if rest := _CONSTANT.sub("", text).strip():
            raise TlaError(f"among the constants of a configuration, {rest!r} has no value")
        return {name: (sign, value) for name, sign, value in _CONSTANT.findall(text)}

    @property
    def deadlock(self) -> bool:
        """True if TLC is to look for states without a next step: it does unless CHECK_DEADLOCK says FALSE."""
        return "FALSE" not in self.names("CHECK_DEADLOCK")

    def has(self, keyword: str) -> bool:
        """True if there is a section of this keyword (singular)."""
        return any(kind == keyword for kind, _ in self.sections)

    def override(self, changes: str) -> Cfg:
        """This configuration with what `changes` says instead: of constants one by one, and of what is checked
        altogether. A section without text is taken away.

        Raises:
            TlaError: a constant has no value.
        """
        new = parse_cfg(changes)
        replaced = {"CONSTANT"} | {kind for kind, _ in new.sections}
        if replaced & _CHECKS:
            replaced |= _CHECKS
        constants = self.constants | new.constants
        text = "\n".join(f"{name} {sign} {value}" for name, (sign, value) in constants.items())
        kept = (section for section in self.sections if section[0] not in replaced)
        added = (section for section in new.sections if section[0] != "CONSTANT" and section[1])
        return Cfg((("CONSTANT", text), *kept, *added))

    def restrict_to(self, name: str) -> Cfg:
        """The same model with one single invariant or property, so that the verdict can only be about it.

        Raises:
            KeyError: if the configuration does not check `name`.
        """
        kind = next((k for k in ("INVARIANT", "PROPERTY") if name in self.names(k)), None)
        if kind is None:
            raise KeyError(name)
        kept = tuple(s for s in self.sections if s[0] not in _CHECKS)
        return Cfg((*kept, (kind, name)))

    def without_fairness(self, init: str, next_action: str) -> Cfg:
        """The same model with the bare initial predicate and next-state action as its behaviour."""
        kept = tuple(s for s in self.sections if s[0] not in ("SPECIFICATION", "INIT", "NEXT"))
        return Cfg((("INIT", init), ("NEXT", next_action), *kept))

    def render(self) -> str:
        """Text that every TLC reads: those before August 2020 know CHECK_DEADLOCK only as the option -deadlock."""
        return "".join(f"{kind} {text.strip()}\n" for kind, text in self.sections if kind != "CHECK_DEADLOCK")


def parse_cfg(text: str) -> Cfg:
    """Split the text of a .cfg into its sections; comments are dropped.

    Raises:
        TlaError: some of the text belongs to no section.
    """
    before, *found = _SECTION.split(blank(text, strings=False))
    if before.strip():
        raise TlaError(f"a configuration begins with {before.strip()!r} instead of a keyword")
    keywords = (keyword.replace("PROPERTIES", "PROPERTY").removesuffix("S") for keyword in found[::2])
    return Cfg(tuple(zip(keywords, map(str.strip, found[1::2]), strict=True)))
