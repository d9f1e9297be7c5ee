"""Backward compatibility: the import paths, names and `python -m` commands that earlier releases documented.

`quorum/__init__.py` installs the import hook. No other module refers to this package, and Quorum works without it.

- `released.py` lists the public names of each earlier release. Entries are added but never changed.
- `names.py` says where each of those names is now. Update it when you move or rename one.
- `importer.py` is the import hook that connects the two.
- `shims.py` and `learner_group.py` implement the released names that have no current equivalent.
"""
