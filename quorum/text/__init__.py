"""What the stages must agree on about a model's text: its tokens, reasoning, tool calls and questions."""
