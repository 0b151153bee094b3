"""Builds the guide as a static site that works offline: `python -m harness.tools.docs`.

The pages are the Markdown files in spec/guide, in the order that index.md lists them. Unlisted pages come last, so
adding a page needs no other change.
"""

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
"""The build directory."""
INDEX = "index.md"
ENTRY = re.compile(r"^## (?P<section>.+)|^- \[(?P<title>[^\]]+)\]\((?P<page>[\w-]+\.md)\)", re.MULTILINE)
OUTSIDE = re.compile(r"\[(?P<text>[^\]]+)\]\((?P<target>\.\./[^)]+)\)")
OUTSIDE_IMAGE = re.compile(r"!\[(?P<text>[^\]]*)\]\((?P<target>(?:\.\./)+(?P<path>[^)]+))\)")
PYTHON = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
NAME = re.compile(r"# (\w+)\.py$", re.MULTILINE)
"""The first line of a block that readers save as a file."""
REMOTE_SCRIPT = re.compile(r"https://[^\"']*iframe-worker[^\"']*")
"""A remote script that search needs on file:// pages. spec/offline.js replaces it."""


def extract_blocks(page: Path) -> list[str]:
    """Return a page's Python code blocks."""
    return PYTHON.findall(page.read_text(encoding="utf-8"))


def build_navigation(directory: Path) -> list[dict[str, object]]:
    """Return the sections and pages that index.md lists, followed by any unlisted pages."""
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


def copy_pages(guide: Path, pages: Path) -> None:
    """Copy the guide to `pages`, resolving references to other files of the repository."""
    shutil.copytree(guide, pages)
    for page in pages.glob("*.md"):
        text = page.read_text(encoding="utf-8")
        for image in OUTSIDE_IMAGE.finditer(text):
            copy = pages / "sources" / image["path"]
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(guide / image["target"], copy)
        text = OUTSIDE_IMAGE.sub(r"![\g<text>](sources/\g<path>)", text)
        # Other files outside the guide are not on the site, so print their paths instead of linking them.
        text = OUTSIDE.sub(_format_source_link, text)
        page.write_text(text, encoding="utf-8")


def _format_source_link(link: re.Match[str]) -> str:
    return f"{link['text']} (`{os.path.relpath(GUIDE / link['target'], REPOSITORY)}`)"


def make(guide: Path = GUIDE, built: Path = BUILT) -> Path:
    """Build the site.

    Returns:
        The path of its index page.

    Raises:
        CalledProcessError: The generator reported an error, such as a broken link.
        FileNotFoundError: A page shows an image that does not exist.
    """
    shutil.rmtree(built, ignore_errors=True)
    copy_pages(guide, built / "pages")
    settings = (REPOSITORY / "spec" / "guide.yml").read_text(encoding="utf-8")
    (built / "mkdocs.yml").write_text(f"{settings}nav: {json.dumps(build_navigation(guide))}\n", encoding="utf-8")
    command = [str(Path(sys.executable).parent / "zensical"), "build", "--strict", "--config-file", "mkdocs.yml"]
    environment = os.environ | {"NO_COLOR": "1"}
    subprocess.run(command, cwd=built, check=True, env=environment, stdout=subprocess.DEVNULL)
    site = built / "site"
    shutil.copy(REPOSITORY / "spec" / "offline.js", site)
    for page in site.glob("*.html"):
        page.write_text(REMOTE_SCRIPT.sub("offline.js", page.read_text(encoding="utf-8")), encoding="utf-8")
    return site / "index.html"


if __name__ == "__main__":
    try:
        print(f"open {make().relative_to(REPOSITORY)}")
    except subprocess.CalledProcessError as error:
        raise SystemExit(f"cannot build the guide: fix the errors above ({error})") from None
