/* A model of macOS's sigwait, for Linux. Link it with --wrap=sigwait.
 *
 * CHLD and WINCH never arrive while they have no handler. An interrupted call succeeds without a signal; here that
 * happens to the first call of each thread. */
#include <signal.h>
#include <stddef.h>

int __real_sigwait(const sigset_t *set, int *number);

int __wrap_sigwait(const sigset_t *set, int *number) {
    static _Thread_local int was_interrupted;
    if (!was_interrupted) {
        was_interrupted = 1;
        return 0;
    }
    for (;;) {
        int error = __real_sigwait(set, number);
        if (error || (*number != SIGCHLD && *number != SIGWINCH)) return error;
        struct sigaction action;
        sigaction(*number, NULL, &action);
        if (action.sa_handler != SIG_DFL) return 0;
    }
}
