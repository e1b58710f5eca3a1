#!/bin/sh
# Stands in front of brickctl on the test machines, to record what other users of a machine could see while it runs.
echo "$*" >>/site/arguments
case "$*" in
  *"peer join"* | *"client install"*) find /root /home /tmp /var/tmp -name 'AnsiballZ*' >>/site/module-files ;;
esac
# Simulates a run that is interrupted before the command that the file names.
if [ -e /site/interrupt ] && echo "$*" | grep -qFf /site/interrupt; then
  echo "interrupted by the test" >&2
  exit 1
fi
exec /usr/bin/brickctl "$@"
