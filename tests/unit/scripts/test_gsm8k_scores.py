"""Tests the second grading and the paired differences of the GSM8K experiment."""

from types import SimpleNamespace

from scripts.benchmarks.gsm8k_scores import MEASURES, table_rows, verified_share


def test_completions_are_graded_against_the_last_line_of_the_solution():
    texts = ["She earns $1,200.", r"\boxed{1200}", "The answer is 600.", "I do not know."]
    group = SimpleNamespace(completions=[SimpleNamespace(text=text) for text in texts])
    assert verified_share(group, "Half of it is 600.\n#### 1,200") == 0.5


def test_differences_average_the_seeds_and_pair_the_problems():
    def rows(arm, seed, num_right):
        return [
            {"arm": arm, "seed": seed, "problem": problem} | dict.fromkeys(MEASURES, float(problem < num_right))
            for problem in range(100)
        ]

    found = table_rows(rows("base", 0, 30) + rows("vote", 0, 40) + rows("vote", 1, 50) + rows("control", 0, 30)[::-1])
    sampled = {name: cell for name, cell, *_ in found}
    assert sampled["vote, seed 1"] == "50.0%"
    assert sampled["vote minus base"].startswith("+15.0 (+") and sampled["vote minus control"].startswith("+15.0 (+")
    assert sampled["control minus base"] == "+0.0 (-2.7 to +2.7)"
