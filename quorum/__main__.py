"""Entry point of the `quorum` command and of `python -m quorum`."""

from .utils.signals import exit_on_signal


def run() -> None:
    """Import and run the command-line interface, then exit with the command's exit code."""
    with exit_on_signal():
        from .cli.main import run as run_command
    run_command()


if __name__ == "__main__":
    run()
