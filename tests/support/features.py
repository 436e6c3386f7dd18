"""The daemon's features, without a daemon."""

from yrnode.cli.daemon import load_features

FEATURE_ROUTES = {name: route for kind in load_features() for name, route in kind.routes.items()}


def create_feature(kind, **parts):
    """Return a feature that has these parts, and has started nothing."""
    feature = object.__new__(kind)
    vars(feature).update(parts)
    return feature
