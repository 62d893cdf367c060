#!/usr/bin/env -S --default-signal=HUP bash
# Runs the shell commands in $PREPARE to set up the host conditions for a test, then starts $NODE with the given
# arguments. SIGHUP is reset to its default, so that nodes do not ignore it when the tests run under nohup.
eval "$PREPARE"
exec "$NODE" "$@"
