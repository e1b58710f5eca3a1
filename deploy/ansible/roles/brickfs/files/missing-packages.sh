#!/bin/sh
# Prints those of the packages that are not installed.
# Usage: missing-packages.sh PACKAGE_MANAGER PACKAGE...
set -eu
manager="$1"
shift
for package; do
  if [ "$manager" = apt ]; then
    [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package")" = installed ] || echo "$package"
  else
    rpm --query --quiet "$package" || echo "$package"
  fi
done
