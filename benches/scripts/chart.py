"""Draws speed ratios as an SVG bar chart with a logarithmic axis, on which losses and wins have the same scale."""

import math
from dataclasses import dataclass
from html import escape

# Sizes are in pixels.
COLUMN_WIDTH = 450
ROW_HEIGHT = 15
LABEL_WIDTH = 135
# The room for a bar's figure.
FIGURE_WIDTH = 35
FASTER, SLOWER = "#63a4e8", "#f0954f"


@dataclass
class Ratio:
    """The ratio of the medians, and the lowest and highest ratio of a round."""

    median: float
    lowest: float
    highest: float


@dataclass
class Panel:
    title: str
    ratios: dict[str, Ratio]


def text(x: float, y: float, content: str, style: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}"{style}>{escape(content)}</text>'


def draw_panel(panel: Panel, left: int, top: int, lowest: float, highest: float) -> list[str]:
    """The axis reaches from the ratio `lowest` to `highest`."""
    scale = (COLUMN_WIDTH - LABEL_WIDTH - 2 * FIGURE_WIDTH) / math.log(highest / lowest)
    one = left + LABEL_WIDTH + FIGURE_WIDTH - scale * math.log(lowest)
    shapes = [text(left + 10, top, panel.title, ' font-size="13" font-weight="bold"')]
    for row, (case, ratio) in enumerate(sorted(panel.ratios.items(), key=lambda item: -item[1].median), start=1):
        y, is_slower = top + row * ROW_HEIGHT + 3, ratio.median < 1
        end, first, last = (one + scale * math.log(value) for value in (ratio.median, ratio.lowest, ratio.highest))
        size = f'x="{min(one, end):.1f}" y="{y - 9}" width="{abs(end - one):.1f}" height="11"'
        figure = f"{ratio.median:.2f}" if ratio.median < 10 else f"{ratio.median:.0f}"
        shapes += [
            text(left + 10, y, case),
            f'<rect {size} fill="{SLOWER if is_slower else FASTER}"/>',
            f'<path d="M{first:.1f} {y - 3.5}H{last:.1f}" stroke="black" stroke-width="1.5"/>',
            text(first - 4, y, figure, ' text-anchor="end"') if is_slower else text(last + 4, y, figure),
        ]
    return [*shapes, f'<path d="M{one:.1f} {top + 6}v{len(panel.ratios) * ROW_HEIGHT + 2}" stroke="black"/>']


def draw(heading: str, columns: list[list[Panel]]) -> str:
    cases = [ratio for column in columns for panel in column for ratio in panel.ratios.values()]
    ratios = [value for ratio in cases for value in (ratio.lowest, ratio.highest)]
    shapes, height = [text(10, 22, heading, ' font-size="15" font-weight="bold"')], 0
    for number, column in enumerate(columns):
        top = 50
        for panel in column:
            shapes += draw_panel(panel, number * COLUMN_WIDTH, top, min(0.5, *ratios), max(2, *ratios))
            top += (len(panel.ratios) + 2) * ROW_HEIGHT
        height = max(height, top - ROW_HEIGHT)
    size = f'width="{len(columns) * COLUMN_WIDTH}" height="{height}"'
    start = f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="11">'
    return "\n".join([start, f'<rect {size} fill="white"/>', *shapes, "</svg>", ""])
