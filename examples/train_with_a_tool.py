"""Teach SmolLM2-135M-Instruct to look up stock levels with a tool instead of guessing them. It uses no labels."""

import random

import quorum

rng = random.Random(0)
STOCK = {item: rng.randint(100, 999) for item in range(10, 70)}


async def stock(item: int) -> int:
    """Look up how many units of an item are in stock.

    Args:
        item: The item's number.
    """
    return STOCK[item]


# This model has no tool format of its own, so the prompt shows the tags. Half of the examples make a call.
EXAMPLES = """\
Q: Stock of item 81?
A: <stock>81</stock><result>407</result> 407
Q: Stock of item 95?
A: 262
Q: Stock of item 73?
A: <stock>73</stock><result>918</result> 918
Q: Stock of item 88?
A: 530
"""
rows = [{"prompt": f"{EXAMPLES}Q: Stock of item {item}?\nA:", "answer": str(units)} for item, units in STOCK.items()]

result = quorum.train(
    {
        "run": {"dir": "runs/stock", "num_steps": 12},
        "data.chat_template": "never",
        "rollout": {"max_completion_tokens": 40, "stop": ["\n"], "tool_calls": {"max_turns": 1}},
        "voting.extractor": "last_number",
    },
    model="HuggingFaceTB/SmolLM2-135M-Instruct",
    train_dataset=[row["prompt"] for row in rows[:40]],
    eval_dataset=rows[40:],
    tools=[stock],
    callbacks=[lambda step: print(f"Call rate: {step.metrics['rollout/tool_call_share']:.0%}", flush=True)],
    resume=True,
)
figures = result.figures()
print(f"Sampled accuracy went from {figures['accuracy_before']:.0%} to {figures['accuracy_after']:.0%}.")
