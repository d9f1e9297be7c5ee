"""Defines alternative names (aliases) for settings.

The module also translates the setting names of other trainers, such as verl, so that an error can suggest the matching
Quorum setting.
"""

from __future__ import annotations

from typing import Any

ALIASES = {
    "deadlines": "timeouts",
    "sync": "weight_sync",
    "learner.aggregation": "loss_aggregation",
    "learner.algorithm": "advantage_estimator",
    "learner.average_decay": "ema_decay",
    "learner.importance": "rollout_correction",
    "learner.precision": "dtype",
    "learner.schedule": "lr_schedule",
    "learner.warmup_steps": "warmup_updates",
    "report.sinks": "trackers",
    "rollout.carried_groups": "max_deferred_groups",
    "voting.batch.max_rounds": "max_resample_rounds",
    "voting.batch.no_signal": "filter_zero_advantage",
}
"""Maps a setting's canonical name to an alias that users may write instead.

The alias replaces only the last part of the name: `learner.algorithm` can be written `learner.advantage_estimator`.
Stored configurations always use the canonical name.
"""
_THEIRS = {
    "checkpoint.every_steps": "ckpt.interval save_freq save_steps",
    "checkpoint.keep": "keep_last",
    "cluster.colocate": "colocate_all_models hybrid_engine vllm_mode",
    "data.max_prompt_tokens": "max_prompt_length prompt_max_len",
    "data.train": "dataset_name orchestrator.env prompt_data train_dataset train_files",
    "data.train.0.columns.answer": "label_key reward_model.ground_truth",
    "data.train.0.columns.prompt": "input_key prompt_key",
    "data.train.0.split": "dataset_train_split",
    "evaluation.data": "eval.env eval_dataset val_files",
    "evaluation.every_steps": "eval.interval eval_steps test_freq",
    "learner.algorithm": "adv_estimator advantage_estimator orchestrator.advantage scale_rewards",
    "learner.entropy_coefficient": "entropy_coef entropy_coeff entropy_loss_coef",
    "learner.epochs_per_step": "max_epochs num_iterations ppo_epochs",
    "learner.gradient_checkpointing": "enable_gradient_checkpointing model.ac",
    "learner.importance.mode": "enable_vllm_is_correction rollout_correction vllm_importance_sampling_correction",
    "learner.kl.coefficient": "beta init_kl_coef kl_coef kl_loss_coef",
    "learner.kl.estimator": "kl_estimator kl_loss_type",
    "learner.kl.place": "use_kl_in_reward use_kl_loss",
    "learner.learning_rate": "actor_learning_rate lr",
    "learner.lora.alpha": "lora_alpha",
    "learner.lora.rank": "lora.r lora_r lora_rank peft_config",
    "learner.lora.target_modules": "lora_target_modules target_modules",
    "learner.loss": "loss_type policy_loss policy_loss_type trainer.loss",
    "learner.loss.options.clip_high": "clip_ratio_high epsilon_high ipo_mask_high",
    "learner.loss.options.clip_low": "clip_ratio clip_ratio_low eps_clip_low_high epsilon ipo_mask_low",
    "learner.max_grad_norm": "clip_grad grad_clip",
    "learner.max_tokens_per_micro_batch": "max_token_len micro_batch_size micro_train_batch_size "
    "per_device_train_batch_size ppo_max_token_len_per_gpu seq_len train_max_tokens_per_gpu",
    "learner.num_ranks": "actor_num_gpus_per_node actor_num_nodes n_gpus_per_node nnodes num_train_gpus",
    "learner.offload": "adam_offload optim_cpu_offload optimizer_offload",
    "learner.overlong.mask": "mask_truncated_completions",
    "learner.overlong.penalty_tokens": "overlong_buffer overlong_buffer_len",
    "learner.sequence_parallel_size": "model.cp parallelism_config ring_attn_size ulysses_sequence_parallel_size",
    "learner.updates_per_step": "ppo_mini_batch_size steps_per_generation",
    "learner.zero_stage": "fsdp_config zero_stage",
    "model.path": "model.name model_name_or_path pretrain",
    "report.sinks": "report_to trainer.logger use_wandb wandb",
    "rollout": "actor_rollout_ref",
    "rollout.completions_per_prompt": "n n_samples_per_prompt num_generations rollouts_per_example",
    "rollout.engine.options.gpu_memory_utilization": "gpu_memory_utilization vllm_gpu_memory_utilization",
    "rollout.max_completion_tokens": "generate_max_len max_completion_length max_new_tokens max_response_length "
    "sampling.max_tokens",
    "rollout.tool_calls.max_turns": "max_tool_calling_iterations",
    "rollout.max_off_policy_steps": "async_queue_size async_train max_async_level",
    "rollout.num_samplers": "parallel.dp vllm_num_engines",
    "rollout.prompts_per_step": "batch_size generation_batch_size micro_rollout_batch_size rollout_batch_size "
    "train_batch_size",
    "rollout.tensor_parallel_size": "parallel.tp tensor_model_parallel_size vllm_tensor_parallel_size",
    "run": "trainer",
    "run.dir": "ckpt_path default_local_dir output_dir save_path",
    "run.num_epochs": "num_episodes num_train_epochs total_epochs",
    "run.num_steps": "max_steps total_training_steps",
    "voting.batch.no_signal": "dynamic_filtering filter_groups online_difficulty_filtering",
    "voting.rule": "custom_reward_function remote_rm_url reward_funcs",
}
"""Maps a Quorum setting to the names that other trainers, such as verl and TRL, use for it.

The names are separated by spaces and may omit leading sections: `save_freq` stands for verl's `trainer.save_freq`.
"""
HERE = {theirs: ours for ours, names in _THEIRS.items() for theirs in names.split()}


def canonical_name(name: str) -> str:
    """Return the canonical form of a dotted setting name that may contain an alias.

    Example:
        >>> canonical_name("learner.advantage_estimator.options.x")
        'learner.algorithm.options.x'
    """
    for ours, alias in ALIASES.items():
        section, dot, own = ours.rpartition(".")
        if f"{name}.".startswith(f"{section}{dot}{alias}."):
            return f"{section}{dot}{own}{name[len(section + dot + alias) :]}"
    return name


def canonicalize_names(tree: dict[str, Any]) -> list[str]:
    """Rename each setting that the nested configuration `tree` gives under an alias to its standard name.

    `tree` is changed in place. Return an error message for each setting that is given under both names.
    """
    problems = []
    for ours, alias in ALIASES.items():
        *sections, own = ours.split(".")
        holder: Any = tree
        for section in sections:
            holder = holder.get(section) if isinstance(holder, dict) else None
        if not isinstance(holder, dict) or alias not in holder:
            continue
        if own in holder:
            problems.append(f"{'.'.join([*sections, alias])}: the same setting as {ours}, which is set too; remove one")
        holder[own] = holder.pop(alias)
    return problems


def translate_foreign_name(name: str) -> str | None:
    """Return the Quorum setting that corresponds to another trainer's dotted setting `name`, or None."""
    parts = name.split(".")
    return next((HERE[end] for first in range(len(parts)) if (end := ".".join(parts[first:])) in HERE), None)
