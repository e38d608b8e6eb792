"""Draws ratios as an SVG image: a column for each condition, with bars on a logarithmic scale."""

import math
from pathlib import Path

LABEL_WIDTH = 190
COLUMN_WIDTH = 165
RIGHT_MARGIN = 30
ROW_HEIGHT = 24
HEADER_HEIGHT = 76
# The distance of the ratio 1 from the left of its column, and the length of a factor of two.
AXIS_OFFSET = 45
DOUBLING_WIDTH = 32
FASTER, SLOWER, TEXT = "#0969da", "#cf4500", "#1f2328"


def write_chart(path, rows, columns, ratios):
    """`ratios` has a number for each pair of a row and a column."""
    width = LABEL_WIDTH + COLUMN_WIDTH * len(columns) + RIGHT_MARGIN
    height = HEADER_HEIGHT + ROW_HEIGHT * len(rows) + 10
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
        f'font-family="sans-serif" font-size="13" fill="{TEXT}">',
        f'<rect width="{width}" height="{height}" fill="white"/>',
        '<text x="10" y="22" font-weight="bold">Requests per second on Hearth, divided by '
        "PostgreSQL's</text>",
        f'<text x="10" y="40"><tspan fill="{FASTER}">Hearth is faster</tspan> to the right of a '
        f'line, and <tspan fill="{SLOWER}">slower</tspan> to its left. The scale is '
        "logarithmic.</text>",
    ]
    for number, row in enumerate(rows):
        parts.append(f'<text x="10" y="{HEADER_HEIGHT + ROW_HEIGHT * number + 16}">{row}</text>')
    for position, column in enumerate(columns):
        axis = LABEL_WIDTH + COLUMN_WIDTH * position + AXIS_OFFSET
        parts.append(f'<text x="{axis - 20}" y="{HEADER_HEIGHT - 8}" font-weight="bold">{column}</text>')
        for number, row in enumerate(rows):
            parts += bar(axis, HEADER_HEIGHT + ROW_HEIGHT * number, ratios[row, column])
        parts.append(f'<path d="M{axis} {HEADER_HEIGHT}V{height - 10}" stroke="{TEXT}"/>')
    Path(path).write_text("\n".join([*parts, "</svg>\n"]), encoding="utf-8")


def bar(axis, top, ratio):
    end = axis + round(DOUBLING_WIDTH * math.log2(ratio))
    colour = FASTER if ratio >= 1 else SLOWER
    left, right = sorted([axis, end])
    return [
        f'<rect x="{left}" y="{top + 4}" width="{right - left}" height="16" fill="{colour}"/>',
        f'<text x="{right + 4}" y="{top + 16}" fill="{colour}">{ratio:.2f}</text>',
    ]
