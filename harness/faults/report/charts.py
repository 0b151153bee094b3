"""SVG charts with a common time axis, so that simultaneous events line up."""

import math
from collections.abc import Iterable, Sequence
from html import escape

from attrs import Factory, define, field, frozen

WIDTH = 1140
LEFT = 128
RIGHT = WIDTH - 14
TICKS_ABOUT = 10


@frozen
class Band:
    """A time interval shaded in the chart background."""

    first_s: float
    last_s: float
    colour: str
    title: str
    style: str = "band"


def choose_step(span: float, about: int) -> float:
    """Return a round step size that divides `span` into roughly `about` parts."""
    rough = max(span, 1e-9) / about
    power = float(10 ** math.floor(math.log10(rough)))
    return min((factor * power for factor in (1, 2, 5, 10)), key=lambda step: abs(step - rough))


def fmt(value: float) -> str:
    """Format a coordinate with at most one decimal."""
    return f"{value:.1f}".rstrip("0").rstrip(".")


@define(eq=False)
class Chart:
    """SVG chart builder. Times are seconds since the start of the run."""

    first_s: float
    last_s: float
    height: float
    label: str
    """Description for screen readers."""
    bands: Sequence[Band] = ()
    _parts: list[str] = Factory(list)
    _names: list[str] = field(init=False, factory=list)

    def x(self, at_s: float) -> float:
        """Return the x coordinate of a time."""
        share = (at_s - self.first_s) / max(self.last_s - self.first_s, 1e-9)
        return float(LEFT + min(max(share, 0.0), 1.0) * (RIGHT - LEFT))

    def add(self, part: str) -> None:
        """Append a raw SVG element."""
        self._parts.append(part)

    def draw_name(self, y: float, text: str) -> None:
        """Draw a row label in the left margin."""
        self._names.append(f'<text class="name" x="{LEFT - 8}" y="{fmt(y)}" text-anchor="end">{escape(text)}</text>')

    def draw_bar(self, span: tuple[float, float], y: float, height: float, colour: str, title: str) -> None:
        """Draw a bar over a time span, with a minimum width that keeps it visible."""
        self.draw_styled_bar(span, y, height, f'fill="{colour}" rx="2"', title)

    def draw_styled_bar(self, span: tuple[float, float], y: float, height: float, look: str, title: str) -> None:
        """Draw a bar with the SVG attributes in `look`."""
        x = self.x(span[0])
        width = max(self.x(span[1]) - x, 1.5)
        place = f'x="{fmt(x)}" y="{fmt(y)}" width="{fmt(width)}" height="{fmt(height)}"'
        self.add(f"<rect {place} {look}><title>{escape(title)}</title></rect>")

    def draw_text(self, at_s: float, y: float, text: str, *, anchor: str = "start", style: str = "") -> None:
        """Draw text next to the given time."""
        shift = {"start": 4, "end": -4}.get(anchor, 0)
        place = f'x="{fmt(self.x(at_s) + shift)}" y="{fmt(y)}"'
        self.add(f'<text {place} text-anchor="{anchor}" class="{style}">{escape(text)}</text>')

    def draw_bar_label(self, span: tuple[float, float], y: float, text: str) -> None:
        """Label a bar on whichever side has room, or else inside it."""
        room = 6.2 * len(text) + 8
        if self.x(span[1]) + room < RIGHT:
            self.draw_text(span[1], y, text)
        elif self.x(span[0]) - room > LEFT:
            self.draw_text(span[0], y, text, anchor="end")
        else:
            self.draw_text(max(span[0], self.first_s), y, text)

    def draw_dots(self, points: Iterable[tuple[float, float]], colour: str) -> None:
        """Draw (seconds, y) points as a single path."""
        path = "".join(f"M{fmt(self.x(at_s))} {fmt(y)}h0" for at_s, y in points)
        if path:
            self.add(f'<path class="dots" stroke="{colour}" d="{path}"/>')

    def draw_level(self, y: float, text: str) -> None:
        """Draw a labeled horizontal grid line."""
        self.add(f'<path class="grid" d="M{LEFT} {fmt(y)}H{RIGHT}"/>')
        self._names.append(f'<text x="{LEFT - 8}" y="{fmt(y + 4)}" text-anchor="end">{escape(text)}</text>')

    def to_svg(self) -> str:
        """Render the chart."""
        bottom = self.height
        back = "".join(
            f'<rect class="{band.style}" x="{fmt(self.x(band.first_s))}" y="0" '
            f'width="{fmt(max(self.x(band.last_s) - self.x(band.first_s), 0.8))}" height="{fmt(bottom)}" '
            f'fill="{band.colour}"><title>{escape(band.title)}</title></rect>'
            for band in self.bands
            if band.last_s >= self.first_s and band.first_s <= self.last_s
        )
        ticks = []
        step = choose_step(self.last_s - self.first_s, TICKS_ABOUT)
        at_s = math.ceil(self.first_s / step) * step
        while at_s <= self.last_s + 1e-9:
            x = fmt(self.x(at_s))
            ticks.append(f'<path class="grid" d="M{x} 0V{fmt(bottom)}"/>')
            ticks.append(f'<text x="{x}" y="{fmt(bottom + 14)}" text-anchor="middle">{at_s:g} s</text>')
            at_s = round(at_s + step, 6)
        return (
            f'<div class="scroll"><svg viewBox="0 0 {WIDTH} {fmt(bottom + 20)}" role="img" '
            f'aria-label="{escape(self.label)}" '
            f'data-left="{LEFT}" data-right="{RIGHT}" data-first="{self.first_s:.6f}" data-last="{self.last_s:.6f}">'
            f"{back}{''.join(ticks)}{''.join(self._parts)}{''.join(self._names)}"
            f'<path class="axis" d="M{LEFT} {fmt(bottom)}H{RIGHT}"/>'
            f'<line class="cross" y1="0" y2="{fmt(bottom)}" style="visibility:hidden"/></svg></div>'
        )
