"""Collects the settings that a sampler needs to run a configuration's tools."""

from __future__ import annotations

from quorum.configs.functions import load_function
from quorum.configs.schema import RunConfig
from quorum.configs.tool_sections import tool_name
from quorum.data.prompts.render import custom_template
from quorum.errors import ConfigError
from quorum.rollout.tools.interface import ToolSettings
from quorum.rollout.tools.schemas import describe_tool


def tool_settings(config: RunConfig) -> ToolSettings | None:
    """Import and describe the functions in `rollout.tools`. Return None if there are none.

    Raises:
        ConfigError: A function cannot be imported, or cannot serve as a tool.
        DataError: A function comes from a stored run that the user has not approved.
    """
    rollout, data = config.rollout, config.data
    if not rollout.tools:
        return None
    schemas, problems = [], list[str]()
    for address in rollout.tools:
        try:
            schemas.append(describe_tool(load_function(address, "rollout.tools"), tool_name(address)))
        except ConfigError as error:
            problems += error.problems
    if problems:
        raise ConfigError(problems)
    has_tags = rollout.tool_calls.format == "tags" or data.chat_template == "never"
    arguments = None if has_tags else {"chat_template": custom_template(data), **data.chat_template_kwargs}
    return ToolSettings(
        functions=rollout.tools, schemas=tuple(schemas), calls=rollout.tool_calls, template_arguments=arguments
    )
