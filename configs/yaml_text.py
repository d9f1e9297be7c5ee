"""Reads and writes YAML, with safe types only, no duplicate keys and YAML 1.2 scalars."""

from __future__ import annotations

import io
import re
import sys
from collections.abc import Iterable
from copy import deepcopy
from functools import lru_cache
from itertools import chain
from math import inf
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.composer import Composer, MaxDepthExceededError
from ruamel.yaml.constructor import DuplicateKeyError
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import ScalarNode
from ruamel.yaml.representer import SafeRepresenter
from ruamel.yaml.resolver import VersionedResolver

from quorum.utils.text_files import MAX_DEPTH

MAX_ALIASED_CHARACTERS = 100_000
_TEXT_TAG = "tag:yaml.org,2002:str"
_ALWAYS_TEXT = re.compile(r"\d{4}-\d|[-+]_|[-+]?\._|[-+]0o|0o\d*_")
_YAML_1_1 = VersionedResolver(version=(1, 1))


class _Resolver(VersionedResolver):
    """Reads a date and a word such as "-_" as text. No setting is a date, and YAML 1.2 has no such number."""

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        is_text = kind is ScalarNode and _ALWAYS_TEXT.match(value)
        return self.DEFAULT_SCALAR_TAG if is_text else super().resolve(kind, value, implicit)


class _Composer(Composer):
    """Refuses a repeated key before mappings are merged, and aliases that expand to a huge document.

    ruamel.yaml skips its own check of keys in a mapping with `<<`.
    """

    def __init__(self, loader: Any = None) -> None:
        super().__init__(loader)
        self._sizes: dict[int, float] = {}

    def compose_sequence_node(self, anchor: Any) -> Any:
        node = super().compose_sequence_node(anchor)
        self._measure(node, node.value)
        return node

    def _measure(self, node: Any, children: Iterable[Any]) -> None:
        """Record the expanded size of a node in characters. A child without a size contains this node."""
        sizes = (len(one.value) if isinstance(one, ScalarNode) else self._sizes.get(id(one), inf) for one in children)
        size = self._sizes[id(node)] = sum(size + 1 for size in sizes)
        if size > node.end_mark.index + MAX_ALIASED_CHARACTERS:
            problem = f"its aliases add more than {MAX_ALIASED_CHARACTERS:,} characters; write the values out"
            raise MarkedYAMLError(problem=problem, problem_mark=node.start_mark)

    def compose_mapping_node(self, anchor: Any) -> Any:
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key in (key for key, _ in node.value if isinstance(key, ScalarNode)):
            if (key.tag, key.value) in seen:
                raise DuplicateKeyError(problem=f'found duplicate key "{key.value}"', problem_mark=key.start_mark)
            seen.add((key.tag, key.value))
        self._measure(node, chain.from_iterable(node.value))
        return node


class _Representer(SafeRepresenter):
    """Writes values that mean the same in YAML 1.2 and in YAML 1.1, which users' scripts read with PyYAML."""

    def represent_str(self, data: str) -> ScalarNode:
        is_text = _YAML_1_1.resolve(ScalarNode, data, (True, False)) == _TEXT_TAG
        is_plain = is_text and data.isprintable() and not data.startswith(("?", ":"))
        return self.represent_scalar(_TEXT_TAG, data, style=None if is_plain else '"')

    def represent_float(self, data: float) -> ScalarNode:
        node = super().represent_float(data)
        if "." not in node.value:
            node.value = node.value.replace("e", ".0e")
        return node


_Representer.add_representer(str, _Representer.represent_str)
_Representer.add_representer(float, _Representer.represent_float)


class YamlError(ValueError):
    """The text is not a single YAML document with plain values and unique keys. `problems` lists what is wrong."""

    def __init__(self, problems: list[str]) -> None:
        super().__init__(problems)
        self.problems = problems


def read_yaml(text: str) -> Any:
    """Parse one YAML document. Raises YamlError for a syntax error, an unsafe tag or duplicate keys."""
    return deepcopy(_parse_yaml(text))


@lru_cache(maxsize=256)
def _parse_yaml(text: str) -> Any:
    """Parse and cache a document, because experiments and reports read the same configurations many times."""
    if found := re.search(r"^\xa0", text, re.MULTILINE):  # It would become part of a key.
        raise YamlError([_describe_no_break_space(text, found.start())])
    yaml = YAML(typ="safe", pure=True)
    yaml.Resolver = _Resolver
    yaml.Composer = _Composer
    yaml.max_depth = MAX_DEPTH
    try:
        return yaml.load(text)
    except MarkedYAMLError as error:
        causes = [_describe_no_break_space(text, text.index(":\xa0"))] if ":\xa0" in text else []
        raise YamlError([_describe_yaml_error(error), *causes]) from error
    except (YAMLError, ValueError, TypeError, LookupError) as error:
        raise YamlError([f"not valid YAML: {error}"]) from error


def _describe_no_break_space(text: str, place: int) -> str:
    line = text.count("\n", 0, place) + 1
    return f"line {line}: YAML reads a no-break space (U+00A0) as text; replace it with an ordinary space"


def _describe_yaml_error(error: MarkedYAMLError) -> str:
    where = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
    problem = str(error.problem or error.context)
    if isinstance(error, MaxDepthExceededError):
        return f"{where}the YAML is nested more than {MAX_DEPTH} levels deep; flatten it"
    if isinstance(error, DuplicateKeyError):  # The rest of the message shows the values, which may be secrets.
        return f"{where}{problem.partition(' with value')[0]}; remove one"
    fix = "; write spaces instead of tabs" if "'\\t'" in problem else ""
    return f"{where}not valid YAML: {problem}{fix}"


def write_yaml(value: Any, *, is_inline: bool = False) -> str:
    """Serialize a value as YAML that `read_yaml` reads back unchanged, preserving key order."""
    yaml = YAML(typ="safe", pure=True)
    yaml.Representer = _Representer
    yaml.default_flow_style = is_inline
    yaml.sort_base_mapping_type_on_output = False  # type: ignore[assignment]
    yaml.width = sys.maxsize
    text = io.StringIO()
    yaml.dump(value, text)
    return text.getvalue()


def write_yaml_value(value: Any) -> str:
    """Serialize a value for the right side of an override."""
    return write_yaml([value], is_inline=True).strip()[1:-1]
