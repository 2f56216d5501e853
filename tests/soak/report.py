"""Turns a soak test's DIR/samples.csv into soak.svg and summary.md, and judges the growth of node 1 and the CLI.

Latency is never judged, and neither is the archive, which grows because its retention is at least a day.
"""

import csv, math, re, statistics, sys  # noqa: E401
from pathlib import Path

import matplotlib.figure

MIB = 1 << 20
# Column, label, unit, and the margin by which node 1's peak may grow: a fraction, plus an amount in that unit.
RESOURCES = [("rss_bytes", "RSS (MiB)", MIB, 0.05, 8), ("fds", "File descriptors", 1, 0.10, 16),
             ("threads", "Threads", 1, 0.10, 8), ("disk_bytes", "Data directory (MiB)", MIB, 0.20, 64)]
# The same for the long-lived `kvorum watch`. Samples of 0.1.0 lack these columns.
WATCH = [("watch_rss_bytes", "RSS (MiB), kvorum watch", MIB, 0.05, 2),
         ("watch_fds", "File descriptors, kvorum watch", 1, 0.10, 16)]
OTHERS = [("archive_bytes", "Archive (MiB)", MIB), ("write_p99_ms", "Write p99 (ms)", 1),
          ("read_p99_ms", "Read p99 (ms)", 1)]


def series(rows, column, unit=1):
    return [float(row[column] or "nan") / unit for row in rows]


def plot(rows, path):
    matplotlib.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "soak", "font.size": 9})
    figure = matplotlib.figure.Figure(figsize=(10, 10), layout="constrained")
    axes, minutes = figure.subplots(6, sharex=True), series(rows, "seconds", 60)
    for node, color in enumerate(("#0072b2", "#e69f00", "#009e73"), 1):
        pids = [row[f"node{node}_pid"] for row in rows]
        starts = [nth for nth, pid in enumerate(pids) if pid and (nth == 0 or pid != pids[nth - 1])]
        for axis, (column, label, unit, *_) in zip(axes, RESOURCES):
            values = series(rows, f"node{node}_{column}", unit)
            for start, end in zip(starts, starts[1:] + [None]):  # One line per process.
                axis.plot(minutes[start:end], values[start:end], color=color, marker="o", markersize=4, markevery=[0],
                          linewidth=1.8 if node == 1 else 0.8, zorder=6 - node, label=None if start else f"node {node}")
            axis.set_ylabel(label)
    for axis, (column, label, unit), color in zip(axes[[4, 5, 5]], OTHERS, ("#333333", "#333333", "#cc79a7")):
        axis.plot(minutes, series(rows, column, unit), linewidth=0.8, color=color, label=label.split()[0])
        axis.set_ylabel(label)
    axes[5].set(yscale="log", ylabel="Client p99 (ms)", xlabel="Time (minutes)", xlim=(0, minutes[-1]))
    axes[5].legend(loc="upper left", ncols=2)
    axes[0].fill_between(minutes, 0, 0.05, where=[row["leader"] == "1" for row in rows], step="mid", linewidth=0,
                         color="#0072b2", alpha=0.3, transform=axes[0].get_xaxis_transform(), label="node 1 leads")
    faults = [(float(row["fault_at"]) / 60, row["fault"]) for row in rows if row["fault"]]
    for minute, name in faults:
        axes[0].text(minute, 1.03, name, rotation=90, ha="center", size=8, transform=axes[0].get_xaxis_transform())
    for axis in axes:
        axis.set_ylim(None if axis is axes[5] else 0, axis.get_ylim()[1] * 1.05)
        axis.vlines([at for at, _ in faults], 0, 1, "#cccccc", linewidth=0.6, transform=axis.get_xaxis_transform())
    figure.legend(*axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False,
                  title="Gray lines mark faults, and dots mark process starts. Node 1 is never restarted.")
    figure.savefig(path, metadata={"Date": None})  # Then round the coordinates, to keep the file small.
    path.write_text(re.sub(r' d="[^"]*"', lambda d: re.sub(r"(?<=\.\d)\d+|\n|(?<=[ML]) ", "", d[0]), path.read_text()))


def report(out):
    """Writes the plot and the table. Returns whether node 1 and the CLI stayed within the margins."""
    rows = list(csv.DictReader((out / "samples.csv").read_text().splitlines()))
    plot(rows, out / "soak.svg")
    end, grown = float(rows[-1]["seconds"]), []
    if is_judged := end >= 30 * 60:  # Skip the minute after each fault, whose peaks depend on the kind of fault.
        rows = [row for nth, row in enumerate(rows) if not any(r["fault"] for r in rows[max(0, nth - 5):nth + 1])]
    bounds = [end / 9, end / 3, end * 2 / 3, end]  # The first ninth is the warm-up.
    thirds = [[row for row in rows if low < float(row["seconds"]) <= high] for low, high in zip(bounds, bounds[1:])]
    lines = ["| Median / peak | First third | Middle third | Last third | Limit |", "| --- |" + " ---: |" * 4]
    node = [(f"node1_{column}", f"{label}, node 1", *rest) for column, label, *rest in RESOURCES]
    for column, label, unit, *margin in node + [it for it in WATCH if it[0] in rows[0]] + OTHERS:
        parts = [[v for v in series(third, column, unit) if not math.isnan(v)] or [math.nan] for third in thirds]
        limit = max(parts[1]) * (1 + margin[0]) + margin[1] if margin and is_judged else None
        if limit is not None and not max(parts[2]) <= limit:
            grown.append(label)
        cells = " | ".join(f"{statistics.median(part):,.0f} / {max(part):,.0f}" for part in parts)
        lines.append(f"| {label} | {cells} | {'' if limit is None else f'{limit:,.0f}'} |")
    verdict = f"FAILED: {'; '.join(grown)}" if grown else "within limits" if is_judged else "not judged (short run)"
    print(text := "\n".join(lines) + f"\n\nGrowth in {end / 60:.0f} minutes, after warm-up: {verdict}.\n")
    (out / "summary.md").write_text(text)
    return not grown


if __name__ == "__main__":
    sys.exit(not report(Path(sys.argv[1])) if len(sys.argv) == 2 else "usage: run.sh --plot DIR")
