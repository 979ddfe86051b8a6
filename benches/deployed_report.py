"""Formats the results of deployed.py. `samples` maps (protocol, clients, server) to the figures of each round."""

import math
import statistics

SERVERS = ["etcd", "quorum", "site"]
NAMES = {"etcd": "etcd", "quorum": "Tripod, quorum", "site": "Tripod, site"}
COLORS = {"etcd": "#6e7781", "quorum": "#0969da", "site": "#bc4c00"}
PROTOCOLS = {"http": "HTTP+JSON", "grpc": "gRPC"}

# Layout of the chart, in pixels.
WIDTH, HEIGHT = 860, 450
PANEL_LEFTS, PANEL_TOP, PANEL_WIDTH, PANEL_HEIGHT = (64, 484), 110, 350, 290


def median(rounds, figure):
    return statistics.median(sample[figure] for sample in rounds)


def client_counts(samples):
    return sorted({clients for _, clients, _ in samples})


def ratios(samples, protocol, clients, server, figure):
    """Returns a figure relative to etcd's, for each round."""
    pairs = zip(samples[protocol, clients, server], samples[protocol, clients, "etcd"])
    return [ours[figure] / theirs[figure] for ours, theirs in pairs]


def summary(samples):
    """Returns a short table for one client count: 256 if it was measured, or else the highest."""
    clients = 256 if 256 in client_counts(samples) else client_counts(samples)[-1]
    lines = [f"| {clients} clients | puts/s | p50 ms | p99 ms | members' CPU per put |", "|---|---:|---:|---:|---:|"]
    for protocol, label in PROTOCOLS.items():
        for server in SERVERS:
            rate, p50, p99, cost = (
                median(samples[protocol, clients, server], name) for name in ("per_second", "p50_ms", "p99_ms", "members_us")
            )
            lines.append(f"| {label}, {NAMES[server]} | {rate:,.0f} | {p50:.1f} | {p99:.1f} | {cost:,.0f} µs |")
    return "\n".join(lines)


def table(samples):
    """Returns a table of all measurements."""
    lines = [
        "| protocol | clients | server | puts/s | ratio (min-max) | p50 ms | p99 ms | members' µs/put | CPU ratio "
        "| network µs/put | client µs/put |",
        "|---|---:|---|---:|---|---:|---:|---:|---:|---:|---:|",
    ]
    for protocol, label in PROTOCOLS.items():
        for clients in client_counts(samples):
            for server in SERVERS:
                cell = lambda figure, digits=0: f"{median(samples[protocol, clients, server], figure):,.{digits}f}"
                rates, costs = (ratios(samples, protocol, clients, server, name) for name in ("per_second", "members_us"))
                rate = f"{statistics.median(rates):.2f} ({min(rates):.2f}-{max(rates):.2f})"
                rate, cost = ("", "") if server == "etcd" else (rate, f"{statistics.median(costs):.2f}")
                cells = [label, str(clients), NAMES[server], cell("per_second"), rate, cell("p50_ms", 1), cell("p99_ms", 1)]
                cells += [cell("members_us"), cost, cell("network_us"), cell("client_us")]
                lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


class Axis:
    """A logarithmic axis that covers `values` and runs from pixel 0 to `pixels`."""

    def __init__(self, values, pixels, steps):
        ticks = [step * 10**exponent for exponent in range(-3, 8) for step in steps]
        low = max(tick for tick in ticks if tick < min(values))
        high = min(tick for tick in ticks if tick > max(values))
        self.ticks = [tick for tick in ticks if low <= tick <= high]
        self.low, self.scale = low, pixels / math.log(high / low)

    def __call__(self, value):
        return round(math.log(value / self.low) * self.scale, 1)


def chart(samples, title, conditions):
    """Returns an SVG document with one panel per protocol. Both have the same axes."""
    values = lambda *figures: [median(rounds, figure) for rounds in samples.values() for figure in figures]
    x = Axis(values("per_second"), PANEL_WIDTH, [1])
    y = Axis(values("p50_ms", "p99_ms"), -PANEL_HEIGHT, [1, 2, 5])
    legend = "".join(f'<tspan fill="{COLORS[server]}">● {NAMES[server]}</tspan><tspan dx="16"> </tspan>' for server in SERVERS)
    counts = ", ".join(map(str, client_counts(samples)))
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}"',
        ' font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
        f'<text x="16" y="26" font-size="17" font-weight="bold">{title}</text>',
        f'<text x="16" y="46">{conditions}</text>',
        f'<text x="16" y="72">{legend}Points: p50 with {counts} clients. Whiskers: p99.</text>',
        f'<text transform="translate(20 {PANEL_TOP + PANEL_HEIGHT / 2}) rotate(-90)" text-anchor="middle">latency, ms</text>',
    ]
    for protocol, left in zip(PROTOCOLS, PANEL_LEFTS):
        lines += [f'<g transform="translate({left} {PANEL_TOP + PANEL_HEIGHT})">', *panel(samples, protocol, x, y), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


def panel(samples, protocol, x, y):
    """Yields the elements of one panel, whose origin is its lower left corner."""
    yield f'<text y="{-PANEL_HEIGHT - 8}" font-weight="bold">{PROTOCOLS[protocol]}</text>'
    yield f'<text x="{PANEL_WIDTH / 2}" y="38" text-anchor="middle">puts per second</text>'
    for tick in x.ticks:
        yield f'<path d="M{x(tick)} 0V{-PANEL_HEIGHT}" stroke="#d8dee4"/>'
        yield f'<text x="{x(tick)}" y="18" text-anchor="middle">{tick:,}</text>'
    for tick in y.ticks:
        yield f'<path d="M0 {y(tick)}H{PANEL_WIDTH}" stroke="#d8dee4"/>'
        yield f'<text x="-6" y="{y(tick)}" dy="4" text-anchor="end">{tick:g}</text>'
    for server, color in COLORS.items():
        points = []
        for clients in client_counts(samples):
            rounds = samples[protocol, clients, server]
            rate, p50, p99 = x(median(rounds, "per_second")), y(median(rounds, "p50_ms")), y(median(rounds, "p99_ms"))
            points.append(f"{rate},{p50}")
            yield f'<path d="M{rate} {p50}V{p99}m-3 0h6" stroke="{color}" opacity="0.6" fill="none"/>'
            yield f'<circle cx="{rate}" cy="{p50}" r="3.5" fill="{color}"/>'
        yield f'<polyline points="{" ".join(points)}" stroke="{color}" stroke-width="2" fill="none"/>'
