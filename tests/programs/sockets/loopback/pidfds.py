import select, signal
def child():
    pid = os.fork()
    if pid == 0: signal.pause()
    return pid
old = child(); of_old = os.pidfd_open(old); copy = os.dup(of_old)
past = child(); of_past = os.pidfd_open(past); os.kill(past, 9); os.waitpid(past, 0)
wait("first")
new = child(); of_new = os.pidfd_open(new); epoll = select.epoll(); epoll.register(of_new, select.EPOLLIN)
wait("second")
print(epoll.poll(0), end=" ")
signal.pidfd_send_signal(of_new, signal.SIGTERM); print([fd == of_new for fd, _ in epoll.poll(180)], end=" ")
print(os.waitid(os.P_PIDFD, of_new, os.WEXITED).si_status, flush=True)
wait("third")
signal.pidfd_send_signal(copy, signal.SIGKILL); print(os.waitstatus_to_exitcode(os.waitpid(old, 0)[1]))
try: signal.pidfd_send_signal(of_past, 0); print("lives")
except ProcessLookupError: print("gone")
