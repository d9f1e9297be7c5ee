"""The public Python names of Quorum's earlier releases, listed under the module paths that they had then.

The lists cover the releases 0.1 to 0.4. Of the last, only names that moved are listed.

Release 0.1 installed the pipeline stages as top-level packages, such as `voting`. The later releases install them
inside `quorum`.
"""

OFFERED_NAMES = {
    "configs.load": (
        "bit_differences config_identity_hash dump_config identity_differences import_plugins load_config "
        "plugin_fields preset_names"
    ),
    "configs.schema": (
        "AlarmSection AutoscaleSection BatchSection CheckpointSection ClusterSection ColumnNames CovarianceSection "
        "CriticSection DataSection DataSource DeadlineSection DispatchSection ElectionSection EvaluationSection "
        "FleetSection FlipSection GateSection GuardSection ImportanceSection KLSection LearnerSection LoraSection "
        "ModelSection OverlongSection Plugin PromptSection Ramp ReportSection RestartSection RolloutSection RunConfig "
        "RunSection Section Share SyncSection TrainSubsetSection VotingSection VotingServiceSection"
    ),
    "data.prompts": "ModelFacts PromptOrder PromptSet check_model_dir load_prompts load_tokenizer source_identities",
    "learner.body": "choose_attention",
    "learner.group": "LearnerGroup",
    "learner.losses.ratio": "LossInputs TokenLosses",
    "learner.rank": "Rank",
    "learner.registry": "ALGORITHMS Algorithm LOSSES",
    "orchestration": "evaluate train",
    "orchestration.evaluate_model": "EvaluationResult",
    "orchestration.experiments.curves": "RunCurves",
    "orchestration.experiments.figures": "FIGURES",
    "orchestration.group_table": "group_at read_groups",
    "orchestration.loop": "TrainingLoop",
    "orchestration.rollout_phase": "RolloutPhase",
    "orchestration.training": "RunResult train",
    "orchestration.watch.alarms": "Alarms alarms",
    "orchestration.watch.guard.detectors": (
        "Decline DeclineOptions DetectorOptions Drift DriftOptions PeakLoss PeakLossOptions Reading Scissors "
        "ScissorsOptions"
    ),
    "orchestration.watch.guard.registry": "DETECTORS",
    "orchestration.watch.guard.replay": "Replay replay",
    "orchestration.watch.jsonl": "current_rows",
    "orchestration.watch.metrics": "needs_reference read_metrics",
    "orchestration.watch.report": "story write_report",
    "orchestration.watch.sinks.registry": "SINKS",
    "orchestration.watch.sinks.sink": "MetricSink SinkRun StepFacts",
    "orchestration.watch.transitions": "PromptChange Transitions transitions",
    "quorum.configs.load": (
        "bit_differences config_identity_hash dump_config identity_differences import_plugins load_config "
        "plugin_fields preset_names"
    ),
    "quorum.configs.schema": (
        "AlarmSection AutoscaleSection BatchSection CheckpointSection ClusterSection ColumnNames CovarianceSection "
        "CriticSection DataSection DataSource DeadlineSection DispatchSection ElectionSection EvaluationSection "
        "FleetSection FlipSection GateSection GuardSection ImportanceSection KLSection LearnerSection LoraSection "
        "ModelSection OverlongSection Plugin PromptSection Ramp ReportSection RestartSection RolloutSection RunConfig "
        "RunSection Section Share SyncSection TrainSubsetSection VotingSection VotingServiceSection"
    ),
    "quorum.data.order": "PromptOrder",
    "quorum.data.prompts": (
        "ModelFacts PromptOrder PromptSet check_model_dir extractors_by_prompt load_prompts load_tokenizer "
        "source_identities view_id"
    ),
    "quorum.errors": (
        "ConfigError DataError EngineDied EngineTimeout Interrupted LearnerError LearnerOutOfMemory NonFiniteLoss "
        "NothingToLearn QuorumError RankFailure ResourceError RolloutError StageError StaleSamplerError "
        "StoppedByGuard StorageError VotingError WeightSyncError"
    ),
    "quorum.learner.algorithms": "ALGORITHMS Algorithm LOSSES LossInputs TokenLosses",
    "quorum.learner.losses.ratio": "LossInputs TokenLosses",
    "quorum.learner.rank": "Rank",
    "quorum.learner.registry": "ALGORITHMS Algorithm LOSSES",
    "quorum.old_names": "OLD_NAMES",
    "quorum.orchestration": "evaluate train",
    "quorum.orchestration.cluster.fleet": "resolve_backend",
    "quorum.orchestration.driver.generation": "Buffer RolloutPhase",
    "quorum.orchestration.driver.loop": "TrainingLoop",
    "quorum.orchestration.driver.training": "RunResult train",
    "quorum.orchestration.experiments.curves": "RunCurves",
    "quorum.orchestration.experiments.figures": "FIGURES RunCurves",
    "quorum.orchestration.monitoring.metrics": "Alarms alarms",
    "quorum.orchestration.offline.evaluate_model": "EvaluationResult",
    "quorum.orchestration.records.group_table": "group_at",
    "quorum.orchestration.records.jsonl": "LedgerRow",
    "quorum.orchestration.records.ledger": "LedgerRow",
    "quorum.orchestration.watch.alarms": "Alarms",
    "quorum.orchestration.watch.audit.transitions": "PromptChange Transitions transitions",
    "quorum.orchestration.watch.guard.detectors": (
        "Decline DeclineOptions DetectorOptions Drift DriftOptions PeakLoss PeakLossOptions Reading Scissors "
        "ScissorsOptions"
    ),
    "quorum.orchestration.watch.guard.guard": "DETECTORS DetectorOptions Reading",
    "quorum.orchestration.watch.guard.registry": "DETECTORS",
    "quorum.orchestration.watch.guard.replay": "Replay",
    "quorum.orchestration.watch.metrics": "Alarms alarms needs_reference",
    "quorum.orchestration.watch.report.report": "story write_report",
    "quorum.orchestration.watch.sinks.registry": "SINKS",
    "quorum.orchestration.watch.sinks.sink": "MetricSink SinkRun StepFacts",
    "quorum.orchestration.watch.trackers.registry": "SINKS",
    "quorum.orchestration.watch.trackers.sink": "MetricSink SinkRun StepFacts",
    "quorum.registry": "Entry Options",
    "quorum.rollout.engine": "Engine EngineProbe SamplerSettings",
    "quorum.rollout.engines": "ENGINES",
    "quorum.rollout.engines.registry": "ENGINES",
    "quorum.rollout.sampler": "NO_VERSION Sampler SamplerInfo SamplerProbe SamplerSettings",
    "quorum.rollout.settings": "EngineProbe SamplerSettings",
    "quorum.transfer": "AdapterMerge TensorMeta TransferInit WeightManifest WeightReceipt WeightUpdate",
    "quorum.types": (
        "AdapterMerge Completion EndState GroupKey GroupRequest GroupScores Message Outcome Prompt Resolution "
        "RevealedLabel Role RolloutGroup SamplingSettings ScoreReceipt ScoredGroup Tally TensorMeta TrainingBatch "
        "TransferInit UpdateStats VersionSpan WeightBackend WeightManifest WeightReceipt WeightUpdate"
    ),
    "quorum.voting": (
        "EQUIVALENCES EXTRACTORS Entry Jury LABEL_SOURCES LabelSource Options Plugin StepContext VOTE_RULES VoteRule "
        "VotedGroup Voting VotingSection as_groups pairwise variant vote"
    ),
    "quorum.voting.asking": "Ask Asker",
    "quorum.voting.context": "PromptPast",
    "quorum.voting.election": "Ballots elect lot",
    "quorum.voting.equivalence": "EQUIVALENCES",
    "quorum.voting.extract": "EXTRACTORS",
    "quorum.voting.extractors.first": (
        "ChoiceOptions extract_answer_tags extract_boxed extract_choice extract_final_answer extract_json_field "
        "extract_last_number extract_reasoning_gym"
    ),
    "quorum.voting.jobs": "Ask",
    "quorum.voting.library": "VotedGroup",
    "quorum.voting.replicas": "Voter",
    "quorum.voting.resolve": "PromptPast",
    "quorum.voting.rules": "VOTE_RULES pay_members",
    "quorum.voting.service": "Voter VotingService",
    "quorum.voting.sources": "LABEL_SOURCES",
    "quorum.voting.workers": "WorkerPool",
    "rollout.engine": "Engine",
    "rollout.engines.registry": "ENGINES",
    "rollout.sampler": "NO_VERSION Sampler SamplerInfo SamplerProbe SamplerSettings",
    "rollout.settings": "EngineProbe SamplerSettings",
    "voting": (
        "EQUIVALENCES EXTRACTORS Entry Jury LABEL_SOURCES LabelSource Options Plugin VOTE_RULES VoteRule VotedGroup "
        "Voting VotingSection as_groups pairwise variant vote"
    ),
    "voting.asking": "Asker",
    "voting.election": "Ballots elect lot",
    "voting.equivalence": "EQUIVALENCES",
    "voting.extract": "EXTRACTORS",
    "voting.jobs": "Ask",
    "voting.library": "VotedGroup",
    "voting.replicas": "Voter",
    "voting.rules": "VOTE_RULES pay_members",
    "voting.sources": "LABEL_SOURCES",
    "voting.workers": "WorkerPool",
}
"""The public names of earlier releases, as {old module path: space-separated names}.

Old pickled results of `quorum.vote` refer to classes in modules whose paths end in `library`. Those modules are listed
too, so that such results still load.
"""
