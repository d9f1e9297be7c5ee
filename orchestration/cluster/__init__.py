"""Starts or connects to Ray, and places the actors of a run on the cluster's nodes."""
