"""Calls the user's callbacks after each training step."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from quorum.errors import ConfigError


@dataclass(slots=True)
class Step:
    """A finished training step, as a callback receives it."""

    number: int
    """The number of finished steps, which is 1 after the first step."""
    metrics: dict[str, float]
    """The metrics of the step, and those of the evaluation that followed it, if any."""
    _stops: bool = field(default=False, repr=False)

    def stop(self) -> None:
        """Make this step the last one. The run is then evaluated, saved and exported as usual."""
        self._stops = True


Callback = Callable[[Step], object]


class Callbacks:
    """The callbacks of one `train` call."""

    def __init__(self, functions: Sequence[Callback] | Callback = ()) -> None:
        """Raise ConfigError if one of the functions cannot be called with a step."""
        self.functions = list(functions) if isinstance(functions, Sequence) else [functions]
        for function in self.functions:
            if not _takes_a_step(function):
                raise ConfigError(
                    f"The callback {getattr(function, '__name__', type(function).__name__)} is not a synchronous "
                    "function of one argument. Write it as `def on_step(step)`, and use step.number, step.metrics "
                    "and step.stop()."
                )
        self.stop_step: int | None = None
        """The step after which a callback asked to stop."""
        self.error: BaseException | None = None
        """The exception that a callback raised."""
        self._latest = (0, 0)

    def call(self, branch: int, number: int, metrics: Mapping[str, float]) -> None:
        """Pass a step to each callback, unless a learner restart only repeated it. `branch` counts the rollbacks."""
        if (branch, number) <= self._latest:
            return
        self._latest = branch, number
        for function in self.functions:
            step = Step(number, dict(metrics))
            try:
                function(step)
            except BaseException as error:
                self.error = error
                raise
            if step._stops:
                self.stop_step = number


def _takes_a_step(function: Callback) -> bool:
    try:
        inspect.signature(function).bind(None)
    except TypeError:
        return False
    except ValueError:  # Some built-in functions have no signature.
        return True
    return not inspect.iscoroutinefunction(function)
