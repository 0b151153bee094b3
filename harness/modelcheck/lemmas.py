"""Tells a guarantee from a lemma, which only helps to prove one and may break after a correct change."""

from collections.abc import Mapping
from pathlib import Path

import attrs

from harness.modelcheck.modules import read_used_modules, search_path
from harness.modelcheck.tlamodule import operator_of, parse_module, walk


@attrs.frozen
class Lemma:
    """A type invariant or a definition of a `*Proof` or `*Induction` module, and the ghost variables that it reads."""

    name: str
    module: str
    ghosts: tuple[str, ...]

    def explain(self) -> str:
        """Return what a violation means, and what to do next."""
        text = f"{self.name} is a lemma of {self.module}, not a guarantee, so a correct change can break it."
        if self.ghosts:
            text += (
                f" It reads ghost variables ({', '.join(self.ghosts)}), which are out of date if an action has changed"
                " and their updates have not."
            )
        return f"{text} To see whether a guarantee breaks, run: tla/check --widen"


def find_lemmas(module: Path, library: Path) -> Mapping[str, Lemma]:
    """Return the lemmas that a module can check, by name. `library` supplies modules missing from its directory."""
    texts = read_used_modules(module, *search_path(module, library))
    whole = parse_module("".join(texts.values()))
    lemmas = {}
    for path, text in texts.items():
        for name in parse_module(text).definitions:
            if path.stem.endswith(("Proof", "Induction")) or name.endswith("TypeOK"):
                used, waiting = set[str](), [name]
                while waiting:
                    found = {operator_of(node) for node in walk(whole.definitions[waiting.pop()].body)} - used
                    used |= found
                    waiting += found & whole.definitions.keys()
                ghosts = tuple(
                    each
                    for each in dict.fromkeys(whole.variables)
                    if each in used and whole.owners.get(each) == "ghost"
                )
                lemmas[name] = Lemma(name, path.stem, ghosts)
    return lemmas
