"""Experiments that compare training configurations (arms) over several seeds and report the results."""
