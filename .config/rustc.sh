#!/bin/bash
# Runs rustc for the optimised build, but leaves the test executable of a crate unoptimised. Unit tests can then use the
# optimised libraries of the programs, which saves a second build of every library. Only the simulations run for longer
# than it takes to optimise them.
set -eu
case " $* " in
  *" --crate-name brickfs_sim "* | *" --crate-name brickfs_replication "*) exec "$@" ;;
  *" --test "*) exec "${@/#opt-level=2/opt-level=0}" ;;
  *) exec "$@" ;;
esac
