"""Runs headless Chromium for browser tests."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

from playwright.async_api import Page, async_playwright

from callboard.cli.dependent import wrap_command
from harness.cluster.processes import DEADLINE_S, wait_until
from harness.cluster.programs import find_program, suggest_package

PHONE: dict[str, Any] = {"viewport": {"width": 360, "height": 740}, "is_mobile": True, "has_touch": True}
FAILED_REQUESTS = ("Failed to load resource", "WebSocket connection to")
READABILITY_SCRIPT = """() => {
  const parts = (colour) => {
    const [r, g, b, alpha = 1] = colour.match(/[0-9.]+/g).map(Number);
    return { rgb: colour.startsWith("color(") ? [r, g, b] : [r / 255, g / 255, b / 255], alpha };
  };
  const over = ({ rgb, alpha }, below) => rgb.map((part, at) => part * alpha + below[at] * (1 - alpha));
  const known = new Map([[null, [1, 1, 1]]]);
  const behind = (element) => {
    const own = () => parts(getComputedStyle(element).backgroundColor);
    if (!known.has(element)) known.set(element, over(own(), behind(element.parentElement)));
    return known.get(element);
  };
  const light = (rgb) => {
    const [r, g, b] = rgb.map((part) => (part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4));
    return 0.2126 * r + 0.7152 * g + 0.0722 * b;
  };
  const found = document.documentElement.scrollWidth > innerWidth ? ["the page is wider than the screen"] : [];
  for (const element of document.body.querySelectorAll("*")) {
    const text = [...element.childNodes].map((node) => (node.nodeType === Node.TEXT_NODE ? node.data : "")).join("");
    const { width } = element.getBoundingClientRect();
    const visible = width > 1 && element.checkVisibility({ opacityProperty: true, visibilityProperty: true });
    if (!text.trim() || !visible) continue;
    const { color, fontSize } = getComputedStyle(element);
    const [dark, bright] = [light(behind(element)), light(over(parts(color), behind(element)))].sort((a, b) => a - b);
    const contrast = (bright + 0.05) / (dark + 0.05);
    if (contrast < 4.5) found.push(`contrast ${contrast.toFixed(1)}: ${text}`);
    if (parseFloat(fontSize) < 12) found.push(`${fontSize}: ${text}`);
  }
  for (const code of document.querySelectorAll("pre, pre > code")) {
    if (code.scrollWidth > code.clientWidth + 1) found.push(`has to be scrolled: ${code.textContent}`);
  }
  return found;
}"""


@contextmanager
def share_browser(profile: Path) -> Iterator[str]:
    """Run a Chromium that outlasts a test's event loop, and provide its address for `open_page`."""
    chromium = find_program("chromium", suggest_package("chromium"))
    flags = ["--headless", "--no-sandbox", "--disable-background-networking", "--disable-component-update"]
    command = wrap_command(chromium, *flags, "--remote-debugging-port=0", f"--user-data-dir={profile}", "about:blank")
    with (profile / "log").open("wb") as log, subprocess.Popen(command, stdout=log, stderr=log) as process:
        try:
            port = profile / "DevToolsActivePort"
            asyncio.run(wait_until(lambda: port.exists() and "\n" in port.read_text(), what="Chromium listens"))
            yield f"http://127.0.0.1:{port.read_text().split()[0]}"
        finally:
            process.terminate()


@asynccontextmanager
async def open_page(
    address: str, shared: str | None = None, *, requests_may_fail: bool = False, **options: Any
) -> AsyncIterator[Page]:
    """Open a page, and fail on exit if it reported an error. `options` go to Playwright's `new_context`.

    `shared` comes from `share_browser`. Without it, the page gets a browser of its own.
    """
    async with async_playwright() as playwright:
        if shared is None:
            chromium = find_program("chromium", suggest_package("chromium"))
            browser = await playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        else:
            browser = await playwright.chromium.connect_over_cdp(shared)
        try:
            context = await browser.new_context(**options)
            context.set_default_timeout(DEADLINE_S * 1000)
            page = await context.new_page()
            errors: list[str] = []
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
            await page.goto(address)
            yield page
            if requests_may_fail:
                errors = [error for error in errors if not error.startswith(FAILED_REQUESTS)]
            assert errors == [], f"the page reported errors: {errors}"
        finally:
            await browser.close()


async def find_readability_problems(page: Page) -> list[str]:
    """Return a page's readability problems.

    These are text below 12 px or below the WCAG contrast ratio of 4.5, code that scrolls sideways, and a page that is
    wider than the screen.
    """
    found: list[str] = await page.evaluate(READABILITY_SCRIPT)
    return found
