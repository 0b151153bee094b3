"""Tests the Python examples and commands in the guide and README.md, and the links in all documents.

All Python blocks of a page run in their order, as one program. A block that begins with `# NAME.py` can be imported by
later ones. Functions `main` run against a real server until they wait for a signal; functions `test_...` run as tests.
`DATABASE_URL` names an empty PostgreSQL database for pages that use it. testing.md tests the service from web.md.
"""

import asyncio
import inspect
import re
import shlex
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from itertools import takewhile
from pathlib import Path
from types import ModuleType

import click
import pytest
from click.testing import CliRunner
from opentelemetry import trace
from opentelemetry.util._once import Once

import callboard.testing
from callboard.cli.main import main as command_line
from callboard.host import Host
from harness.cluster.processes import REPOSITORY, Cluster
from harness.tools.docs import NAME, build_navigation, copy_pages, extract_blocks, make
from harness.tools.public_api import LIST, public_names
from tests.examples.loading import load_example
from tests.support.browser import PHONE, find_readability_problems, open_page

GUIDE = REPOSITORY / "spec" / "guide"
PAGES = [REPOSITORY / "README.md", *sorted(GUIDE.glob("*.md"))]
NOT_PROGRAMS = {"hypothesis.md", "fault-injection.md", "reference.md"}
"""The tutorials have tests that fail on purpose, so test_tutorials.py and test_workload_page.py run them. The reference
has only signatures and fragments."""
PROGRAMS = [page for page in PAGES if extract_blocks(page) and page.name not in NOT_PROGRAMS]
DOCUMENTS = sorted(
    path
    for directory in (".", "impl/**", "spec/**", "tla/**", "harness/**", "tests/**")
    for path in REPOSITORY.glob(f"{directory}/*.md")
)
FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
UNFENCED_CODE = re.compile(r"^ {4,}(callboard (?:\\\n|.)*)|`(callboard [^`]+)`", re.MULTILINE)
COMMAND = r"(?:\w+=\S+ +|op )*(?:\.venv/bin/)?(callboard (?:\\\n|.)*)"
PROMPTS = {"": "", "sh": "", "console": r"\$ "}
SHELL_OPERATOR = re.compile(r"[|&;<]+$|\d?>")
LINK = re.compile(r"\]\(([^)# ]*)#?([^) ]*)[^)]*\)")


def find_commands(text: str) -> list[str]:
    """Return the `callboard` command lines in a page's shell blocks and inline code."""
    commands = ["".join(parts) for parts in UNFENCED_CODE.findall(FENCE.sub("", text))]
    for language, code in FENCE.findall(text):
        if language in PROMPTS:
            commands += re.findall(f"^ *{PROMPTS[language]}{COMMAND}", code, re.MULTILINE)
    return commands


def parse_command(line: str) -> None:
    """Raise UsageError if the command line has an unknown subcommand or option."""
    words = shlex.split(line.replace("\\\n", " "), comments=True)[1:]
    words = list(takewhile(lambda word: not SHELL_OPERATOR.match(word), words))
    command: click.Command = command_line
    context = click.Context(command_line, info_name="callboard")
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(context, words.pop(0))
        if found is None:
            raise click.UsageError("no such command")
        command, context = found, click.Context(found, parent=context)
    command.make_parser(context).parse_args(words)


def find_anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings."""
    prose = FENCE.sub("", page.read_text(encoding="utf-8"))
    headings = re.findall(r"^#+ (.+)", prose, re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def find_broken_links(page: Path) -> Iterator[str]:
    """Yield a page's relative links whose file or heading does not exist."""
    prose = re.sub(r"`[^`\n]*`", "", FENCE.sub("", page.read_text(encoding="utf-8")))
    for path, anchor in LINK.findall(prose):
        if ":" in path:
            continue
        target = page.parent / path if path else page
        if not target.exists():
            yield path
        elif anchor and target.suffix == ".md" and anchor not in find_anchors(target):
            yield f"{path}#{anchor}"


def needs_postgres(page: Path) -> bool:
    return "DATABASE_URL" in page.read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    """Start a server process, and provide its address."""

    @asynccontextmanager
    async def replica() -> AsyncIterator[str]:
        async with Cluster(1) as cluster:
            yield cluster.addresses[0]

    with asyncio.Runner() as runner:
        context = replica()
        yield runner.run(context.__aenter__())
        runner.run(context.__aexit__(None, None, None))


@pytest.mark.slow
@pytest.mark.process
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=[pytest.mark.slow] * needs_postgres(page)) for page in PROGRAMS],
    ids=lambda page: page.stem,
)
def test_python_examples_run(
    page: Path, server: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    async def ctrl_c_immediately(_host: Host) -> None: ...

    monkeypatch.setattr(Host, "serve_until_signal", ctrl_c_immediately)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CALLBOARD_ADDRESS", server)
    CliRunner().invoke(command_line, ["namespace", "take-store", "default"])  # each page has a store of its own
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)  # a process can set it once
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", Once())
    if needs_postgres(page):
        monkeypatch.setenv("DATABASE_URL", request.getfixturevalue("database_server").new_database())
    program = ModuleType(f"page_{page.stem.replace('-', '_')}")
    del program.__spec__  # else Python warns of its missing loader in each traceback
    monkeypatch.setitem(sys.modules, program.__name__, program)
    blocks = extract_blocks(page)
    if page.name == "testing.md":
        blocks.insert(0, extract_blocks(GUIDE / "web.md")[0])
    if page.name == "web.md":
        load_example("game/live.py")
    for text in blocks:
        code = re.sub(r"127\.0\.0\.1:73\d\d", "127.0.0.1:0", text.replace("127.0.0.1:50005", server))
        named = NAME.match(text)
        if named is not None:
            monkeypatch.setitem(sys.modules, named[1], program)
        known = dict(vars(program))
        exec(compile(code, f"{page.name}: {text.splitlines()[0]}", "exec"), vars(program))  # noqa: S102
        for name, value in list(vars(program).items()):
            if value is not known.get(name) and (name == "main" or name.startswith("test_")):
                test = value()
                if test is not None:  # a coroutine
                    asyncio.run(test)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_commands_exist_with_their_options(page: Path) -> None:
    for line in find_commands(page.read_text(encoding="utf-8")):
        try:
            parse_command(line)
        except click.UsageError as error:
            pytest.fail(f"{page.name}: {line}: {error.message}")


@pytest.mark.parametrize(
    "text",
    [
        "Run `callboard missing`.",
        "    callboard serve --missing",
        "1. Run:\n\n   ```sh\n   A=1 callboard serve \\\n     --missing\n   ```",
        "```console\n$ callboard status --missing | head\ncallboard prints this\n```",
    ],
    ids=["inline", "indented", "sh", "console"],
)
def test_a_wrong_command_is_detected(text: str) -> None:
    [line] = find_commands(text)
    with pytest.raises(click.UsageError):
        parse_command(line)


@pytest.mark.parametrize("page", DOCUMENTS, ids=lambda page: str(page.relative_to(REPOSITORY)))
def test_links_lead_to_files_and_headings(page: Path) -> None:
    broken = list(find_broken_links(page))
    assert not broken, " ".join(broken)


def test_a_broken_link_is_detected(tmp_path: Path) -> None:
    page = tmp_path / "a.md"
    page.write_text("# Use `it`\n[1](#use-it) [2](b.md) [3](a.md#comment)\n```sh\n# comment\n```\n")
    assert list(find_broken_links(page)) == ["b.md", "a.md#comment"]


def test_the_site_includes_images_from_outside_the_guide(tmp_path: Path) -> None:
    (tmp_path / "guide").mkdir()
    (tmp_path / "plot.svg").write_text("<svg/>")
    (tmp_path / "guide" / "a.md").write_text("![Plot](../plot.svg)")
    copy_pages(tmp_path / "guide", tmp_path / "pages")
    assert (tmp_path / "pages" / "a.md").read_text() == "![Plot](sources/plot.svg)"
    assert (tmp_path / "pages" / "sources" / "plot.svg").read_text() == "<svg/>"


def test_site_replaces_outside_links_with_paths(tmp_path: Path) -> None:
    (tmp_path / "guide").mkdir()
    (tmp_path / "guide" / "a.md").write_text("[a](../README.md) [b](../../README.md)")
    copy_pages(tmp_path / "guide", tmp_path / "pages")
    assert (tmp_path / "pages" / "a.md").read_text() == "a (`spec/README.md`) b (`README.md`)"


def test_public_api_matches_snapshot() -> None:
    advice = "if compatibility.md allows this change, run `python -m harness.tools.public_api`"
    assert public_names().splitlines() == LIST.read_text(encoding="utf-8").splitlines(), advice


def test_every_page_is_in_the_navigation_once(tmp_path: Path) -> None:
    (tmp_path / "index.md").write_text("# G\n\n## One\n\n- [B](b.md): text\n")
    (tmp_path / "a.md").write_text("# New page\n")
    (tmp_path / "b.md").write_text("# B\n")
    assert build_navigation(tmp_path) == [
        {"callboard": "index.md"},
        {"One": [{"B": "b.md"}]},
        {"More": [{"New page": "a.md"}]},
    ]


@pytest.mark.slow
async def test_site_works_offline_and_on_phones(tmp_path: Path) -> None:
    site = make(GUIDE, tmp_path / "guide")
    async with open_page(site.as_uri()) as page:
        requests: list[str] = []
        page.on("request", lambda request: requests.append(request.url))
        await page.get_by_role("link", name="How callboard works").first.click()
        await page.get_by_role("button", name="Search").click()
        await page.get_by_placeholder("Search").fill("fence")
        await page.get_by_text(re.compile(r"\d+ results")).wait_for()
        assert [url for url in requests if not url.startswith(("file:", "data:", "blob:"))] == []
    async with open_page(site.as_uri(), java_script_enabled=False, reduced_motion="reduce", **PHONE) as page:
        for name in sorted(path.stem for path in GUIDE.glob("*.md")):
            await page.goto(site.with_name(f"{name}.html").as_uri())
            for scheme in ("default", "slate"):  # the theme's names of light and dark
                await page.evaluate("(scheme) => (document.body.dataset.mdColorScheme = scheme)", scheme)
                assert (name, scheme, await find_readability_problems(page)) == (name, scheme, [])


@pytest.mark.slow
def test_the_guide_awaits_test_cluster_coroutines() -> None:
    """The guide must show `await` before calls like `cluster.isolate(host)`, or copied code would inject no fault."""
    called = {name for page in PAGES for name in re.findall(r"`cluster\.(\w+)\(", page.read_text())}
    members = inspect.getmembers(callboard.testing.ActorTestCluster, inspect.iscoroutinefunction)
    assert not called & {name for name, _ in members}
