"""The parts of a weight sync that the learner and the samplers share."""
