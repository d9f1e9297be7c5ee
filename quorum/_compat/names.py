"""Tables that map the names and commands of earlier releases to the current code.

Update the tables when you move or rename a public name.
"""

from types import MappingProxyType

CURRENT_LOCATIONS = {
    "quorum": "evaluate train",
    "quorum._compat.learner_group": "LearnerGroup",
    "quorum._compat.shims": "OLD_NAMES PeakLoss view_id",
    "quorum.analysis.report.report": "write_report",
    "quorum.analysis.report.summary": "story",
    "quorum.api": "RunResult",
    "quorum.configs.identity": "bit_differences config_identity_hash identity_differences",
    "quorum.configs.load": "dump_config import_plugins load_config plugin_fields preset_names",
    "quorum.configs.schema": (
        "AlarmSection AutoscaleSection BatchSection CheckpointSection ClusterSection ColumnNames CovarianceSection "
        "CriticSection DataSection DataSource DeadlineSection DispatchSection ElectionSection EvaluationSection "
        "FleetSection FlipSection GateSection GuardSection ImportanceSection KLSection LearnerSection LoraSection "
        "ModelSection OverlongSection Plugin PromptSection Ramp ReportSection RestartSection RolloutSection RunConfig "
        "RunSection Section Share SyncSection TrainSubsetSection VotingSection VotingServiceSection"
    ),
    "quorum.data.model_files": "ModelFacts check_model_dir load_tokenizer",
    "quorum.data.prompts.loading": "PromptSet load_prompts",
    "quorum.data.prompts.order": "PromptOrder",
    "quorum.data.sources.identity": "extractors_by_prompt source_identities",
    "quorum.errors": (
        "ConfigError DataError EngineDied EngineTimeout Interrupted LearnerError LearnerOutOfMemory NonFiniteLoss "
        "NothingToLearn QuorumError RankFailure ResourceError RolloutError StageError StaleSamplerError StoppedByGuard "
        "StorageError VotingError WeightSyncError"
    ),
    "quorum.experiments.figures": "FIGURES RunCurves",
    "quorum.learner.algorithms": "ALGORITHMS Algorithm LOSSES LossInputs TokenLosses",
    "quorum.learner.model.packed": "choose_attention",
    "quorum.learner.rank": "Rank",
    "quorum.offline.evaluate_model": "EvaluationResult",
    "quorum.orchestration.cluster.fleet": "resolve_backend",
    "quorum.orchestration.driver.groups.buffer": "Buffer",
    "quorum.orchestration.driver.groups.rollout_manager": "RolloutPhase",
    "quorum.orchestration.driver.loop": "TrainingLoop",
    "quorum.orchestration.guard.guard": (
        "DETECTORS Decline DeclineOptions DetectorOptions Drift DriftOptions PeakLossOptions Reading Scissors "
        "ScissorsOptions"
    ),
    "quorum.orchestration.guard.replay": "Replay replay",
    "quorum.orchestration.monitoring.alarms": "Alarms alarms",
    "quorum.orchestration.monitoring.audit.transitions": "PromptChange Transitions transitions",
    "quorum.orchestration.monitoring.metrics": "read_metrics",
    "quorum.orchestration.monitoring.trackers.registry": "SINKS",
    "quorum.orchestration.monitoring.trackers.sink": "MetricSink SinkRun StepFacts",
    "quorum.orchestration.records.group_table": "group_at read_groups",
    "quorum.orchestration.records.jsonl": "LedgerRow current_rows needs_reference",
    "quorum.registry": "Entry Options",
    "quorum.rollout.engine": "Engine EngineProbe NO_VERSION SamplerInfo SamplerProbe SamplerSettings",
    "quorum.rollout.engines": "ENGINES",
    "quorum.rollout.sampler": "Sampler",
    "quorum.types": (
        "AdapterMerge Completion EndState GroupKey GroupRequest GroupScores Message Outcome Prompt Resolution "
        "RevealedLabel Role RolloutGroup SamplingSettings ScoreReceipt ScoredGroup Tally TensorMeta TrainingBatch "
        "TransferInit UpdateStats VersionSpan WeightBackend WeightManifest WeightReceipt WeightUpdate"
    ),
    "quorum.voting": (
        "EQUIVALENCES EXTRACTORS Jury LABEL_SOURCES LabelSource StepContext VOTE_RULES VoteRule VotedGroup Voting "
        "as_groups pairwise variant vote"
    ),
    "quorum.voting.election": "Ballots elect lot",
    "quorum.voting.extractors.legacy": (
        "ChoiceOptions extract_answer_tags extract_boxed extract_choice extract_final_answer extract_json_field "
        "extract_last_number extract_reasoning_gym"
    ),
    "quorum.voting.resolve": "PromptPast",
    "quorum.voting.rules": "pay_members",
    "quorum.voting.service": "Voter VotingService",
    "quorum.voting.workers.job_runner": "Ask Asker",
    "quorum.voting.workers.pool": "WorkerPool",
}
"""Says where to find the public names of earlier releases, as {current module: space-separated names}.

A renamed object is listed under its old name.
"""

RENAMED = {"RolloutPhase": "RolloutManager", "SamplerProbe": "EngineProbe"}
"""Maps the name of a class in an earlier release to its current name."""

RENAMED_METHODS = {"RolloutPhase": {"pump": "poll"}}
"""Methods that were renamed since an earlier release, as {old class name: {old method name: current name}}."""

REMOVED_FIELDS: dict[str, dict[str, object]] = {
    "GroupRequest": {"num_together": 0},  # 0 meant that the number of groups sent together is unknown.
    "SamplerSettings": {"leaves_groups_alone": False, "log_level": "ERROR"},
    "WeightUpdate": {"payload": MappingProxyType({})},
}
"""Fields that were removed from released classes, as {class name: {field: old default value}}.

Each field is restored as a class attribute, so that inference engine plug-ins that read it keep working.
"""

COMMANDS = {
    "benchmarks.gpu_check": "quorum.benchmarks.gpu_check",
    "benchmarks.log_records": "scripts.benchmarks.log_records",
    "benchmarks.probe_verdicts": "scripts.benchmarks.probe_verdicts",
    "data.prepare.demo": "quorum.data.prepare.demo",
    "data.prepare.miniatures": "quorum.data.prepare.miniatures",
    "orchestration.__main__": "quorum.__main__",
    "orchestration.jobs.supervisor": "quorum.orchestration.jobs.supervisor",
    "orchestration.watch.audit": "quorum.orchestration.monitoring.audit.audit",
    "quorum.benchmarks.format_game": "scripts.benchmarks.format_game",
    "quorum.benchmarks.growth": "scripts.benchmarks.growth",
    "quorum.benchmarks.log_records": "scripts.benchmarks.log_records",
    "quorum.benchmarks.probe_verdicts": "scripts.benchmarks.probe_verdicts",
    "quorum.benchmarks.prompts": "scripts.benchmarks.prompts",
    "quorum.benchmarks.rehearsal": "tests.gpu.rehearsal.__main__",
    "quorum.orchestration.driver.copying": "quorum.orchestration.records.copy_process",
    "quorum.orchestration.jobs.farewell": "quorum.orchestration.jobs.prestop",
    "quorum.orchestration.watch.audit.__main__": "quorum.orchestration.monitoring.audit.audit",
    "quorum.orchestration.watch.audit.audit": "quorum.orchestration.monitoring.audit.audit",
}
"""The `python -m` commands of earlier releases, as {old module: current module}.

The modules in `scripts` and `tests` are not installed, so they run only from a checkout of the repository.
"""
