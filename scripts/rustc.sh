#!/usr/bin/env bash
# RUSTC_WRAPPER of the tests' build. Unit tests compile their whole crate a second time, and most run
# for less time than optimizing it would take. Cargo's profiles cannot tell them from the library.
# Cargo does not notice a change of these levels: run `cargo clean --release -p CRATE`.
if [[ " $* " = *" --test "* ]]; then
    case $CARGO_PKG_NAME:$CARGO_CRATE_NAME in
    chaos-tests:worlds | engine:suite | layouts:* | transport:*) level=1 ;;
    trajectory:*) level=2 ;;
    # Its test of crash stacks needs an optimized signal handler.
    actors:*) level=1 ;;
    *) level=0 ;;
    esac
    set -- "$@" -C opt-level=$level -C codegen-units=16 -C debug-assertions=off -C link-arg="${0%/*}/quick_exit.c"
fi
exec ${ELASTIC_RUSTC_WRAPPER:+"$ELASTIC_RUSTC_WRAPPER"} "$@"
