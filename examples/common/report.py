"""Report on a run: print progress lines, and save a metric by step as CSV and as a picture."""

from __future__ import annotations

import csv
import time
from pathlib import Path

from rich.console import Console
from rich.progress_bar import ProgressBar
from rich.table import Table


class Progress:
    """A printer of progress lines. On a terminal they have colours and a bar."""

    def __init__(self, first_step: int, steps: int, units_per_step: int, unit: str) -> None:
        """Start the clock. `unit` names what a step consumes, such as "tokens"."""
        self.first_step = first_step
        self.steps = steps
        self.units_per_step = units_per_step
        self.unit = unit
        self.start_time = time.monotonic()
        self.console = Console(highlight=False, width=110)

    def show(self, step: int, metrics: str) -> None:
        """Print the line for `step`. `metrics` is a text such as "loss 1.234"."""
        seconds_per_step = (time.monotonic() - self.start_time) / (step - self.first_step)
        seconds_left = round((self.steps - step) * seconds_per_step)
        digits = len(str(self.steps))
        fields = [
            f"step {step:{digits}}/{self.steps}",
            metrics,
            f"{self.units_per_step / seconds_per_step:,.0f} {self.unit}/s",
            f"{seconds_left // 60}:{seconds_left % 60:02} left",
        ]
        if not self.console.is_terminal:
            self.console.print("  ".join(fields))
            return
        line = Table.grid(padding=(0, 2))
        bar = ProgressBar(total=self.steps, completed=step, width=30)
        styles = ["bold", "green", "cyan", "yellow"]
        cells = [f"[{style}]{field}[/]" for style, field in zip(styles, fields, strict=True)]
        line.add_row(bar, *cells)
        self.console.print(line)


class Curve:
    """The values of one metric by step. Each is written to a CSV file as soon as it is added."""

    def __init__(self, path: Path, column: str, until_step: int) -> None:
        """Load the file's rows up to `until_step`. Later rows come from a run that died."""
        self.path = path
        self.column = column
        self.values: dict[int, float] = {}
        if path.exists():
            with path.open() as file:
                rows = csv.DictReader(file)
                known = {int(row["step"]): float(row[column]) for row in rows}
            self.values = {step: value for step, value in known.items() if step <= until_step}
        self.save()

    def add(self, step: int, value: float) -> None:
        self.values[step] = value
        self.save()

    def save(self) -> None:
        """Replace the file in one step, so that a crash never leaves half of it."""
        rows = "".join(f"{step},{value:.6f}\n" for step, value in sorted(self.values.items()))
        unfinished = self.path.with_suffix(".new")
        unfinished.write_text(f"step,{self.column}\n" + rows)
        unfinished.replace(self.path)

    def draw(self, picture: Path, label: str, top: float | None = None) -> None:
        """Plot the curve into `picture`. The y axis is named `label` and ends at `top`."""
        # Importing matplotlib is slow, and only rank 0 needs it, at the end of a run.
        import matplotlib

        matplotlib.use("Agg")
        from matplotlib import pyplot

        steps = sorted(self.values)
        figure, axes = pyplot.subplots(figsize=(7, 4.2), layout="constrained")
        axes.plot(steps, [self.values[step] for step in steps], marker="o", markersize=3.5)
        axes.set(xlabel="step", ylabel=label, ylim=(0, top))
        axes.annotate(
            f"{self.values[steps[-1]]:.2f}",
            (steps[-1], self.values[steps[-1]]),
            xytext=(0, 8),
            textcoords="offset points",
            ha="center",
        )
        axes.grid(alpha=0.3)
        figure.savefig(picture, dpi=150)
        pyplot.close(figure)
