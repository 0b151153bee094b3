"""Make the site of the guide: python -m harness.tools.docs

The pages are the Markdown files in spec/guide, in the order of the lists in its index.md. A page that index.md lacks
comes at the end, so that a new page needs no other change. The site needs no server, neither its own nor others'.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
GUIDE = REPOSITORY / "spec" / "guide"
BUILT = REPOSITORY / ".build" / "guide"
"""Pages, settings and site."""
INDEX = "index.md"
ENTRY = re.compile(r"^## (?P<section>.+)|^- \[(?P<title>[^\]]+)\]\((?P<page>[\w-]+\.md)\)", re.MULTILINE)
OUTSIDE = re.compile(r"\[(?P<text>[^\]]+)\]\((?:\.\./)+(?P<path>[^)]+)\)")
PROGRAM = re.compile(r"^<!-- include (?P<path>\S+) -->$", re.MULTILINE)
"""Stands in a page for the text of a program."""
PYTHON = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
NAME = re.compile(r"# (\w+)\.py$", re.MULTILINE)
"""The first line of a block that readers save as a file."""
FOREIGN_SCRIPT = re.compile(r"https://[^\"']*iframe-worker[^\"']*")
"""With this script the generator's search works in pages that were opened as files; spec/offline.js does the same."""


def extract_blocks(page: Path) -> list[str]:
    """Return the Python of a page."""
    return PYTHON.findall(page.read_text(encoding="utf-8"))


def build_navigation(directory: Path) -> list[dict[str, object]]:
    """Sections with their pages, as the headings and lists of index.md have them, and then all other pages."""
    sections: dict[str, list[dict[str, str]]] = {}
    section = ""
    for found in ENTRY.finditer((directory / INDEX).read_text(encoding="utf-8")):
        if found["section"]:
            section = found["section"]
        else:
            sections.setdefault(section, []).append({found["title"]: found["page"]})
    listed = {page for pages in sections.values() for entry in pages for page in entry.values()} | {INDEX}
    others = [{_read_title(path): path.name} for path in sorted(directory.glob("*.md")) if path.name not in listed]
    if others:
        sections["More"] = others
    order: list[dict[str, object]] = [{"callboard": INDEX}]
    order.extend({name: pages} for name, pages in sections.items())
    return order


def _read_title(page: Path) -> str:
    return page.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")


def _expand_include(found: re.Match[str]) -> str:
    return f"```python\n{(REPOSITORY / found['path']).read_text(encoding='utf-8')}```"


def make(guide: Path = GUIDE, built: Path = BUILT) -> Path:
    """Make the site; returns its first page.

    Raises:
        CalledProcessError: the generator found a fault, such as a link to nowhere.
        FileNotFoundError: a program that a page includes does not exist.
    """
    shutil.rmtree(built, ignore_errors=True)
    shutil.copytree(guide, built / "pages")
    for page in (built / "pages").glob("*.md"):
        # Files of the repository that are no pages are named, not linked.
        text = OUTSIDE.sub(r"\g<text> (`\g<path>` in the sources)", page.read_text(encoding="utf-8"))
        text = PROGRAM.sub(_expand_include, text)
        page.write_text(text, encoding="utf-8")
    settings = (REPOSITORY / "spec" / "guide.yml").read_text(encoding="utf-8")
    settings = settings.replace("../../impl", str(REPOSITORY / "impl"))
    (built / "mkdocs.yml").write_text(f"{settings}nav: {json.dumps(build_navigation(guide))}\n", encoding="utf-8")
    command = [str(Path(sys.executable).parent / "zensical"), "build", "--strict", "--config-file", "mkdocs.yml"]
    subprocess.run(command, cwd=built, check=True, env=os.environ | {"NO_COLOR": "1"}, stdout=subprocess.DEVNULL)
    site = built / "site"
    shutil.copy(REPOSITORY / "spec" / "offline.js", site)
    for page in site.glob("*.html"):
        page.write_text(FOREIGN_SCRIPT.sub("offline.js", page.read_text(encoding="utf-8")), encoding="utf-8")
    return site / "index.html"


if __name__ == "__main__":
    try:
        print(f"open {make().relative_to(REPOSITORY)}")
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"the guide has faults, which are above ({error})") from None
