"""Parts that only report or assist. Nothing else imports them (`node/daemon/daemon_feature.py`)."""
