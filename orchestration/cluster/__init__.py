"""Ray, its nodes, and where on them a run's actors are started."""
