#!/bin/sh
# work.sh SECONDS [first|stubborn]: sleeps, and writes each step into the journal.
# `first` says that another script follows. A `stubborn` one goes on after TERM.

# One process writes the whole line, so that a signal can't leave half of it.
note() {
    date "+{\"at\":%s.%N,\"instance\":\"$INSTANCE\",\"name\":\"$PILOTMAN_NAME\",\"tick\":\"$PILOTMAN_TICK\",\
\"token\":$PILOTMAN_TOKEN,\"event\":\"$1\"}" >>journal
}

clean_up() {
    trap '' TERM
    note term
    if [ "$kind" = stubborn ]; then
        for _ in $(seq 40); do
            sleep 0.25
            note alive
        done
    fi
    sleep 0.7
    note cleaned
    exit 1
}

# The shell's own messages must not mix with the instance's log.
exec 2>>shell.log
kind=$2
trap clean_up TERM

note start
# Unlike a command in the foreground, `wait` doesn't delay the trap.
sleep "$1" &
wait
if [ "$kind" = first ]; then
    note half
else
    # This lets a fault aim at the end.
    note closing
    sleep 0.3
    note 'done'
fi
