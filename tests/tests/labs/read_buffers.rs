//! A read of home's pipe takes hold of its buffer's pages when it begins, and may fill them much later.

use crate::steps::{expect_at, go_on, start};

/// A kernel before Linux 6.9 leaves the reader's pages to the child.
#[test]
fn a_fork_takes_no_bytes_from_a_waiting_read() {
    let lab = still_lab!(3);
    let program = r#"
import ctypes, threading
os.mkfifo("fifo")
fifo, memory, got = os.open("fifo", os.O_RDWR), bytearray(20000), []
view, place = memoryview(memory), (ctypes.c_char * 20000).from_buffer(memory)
reads = [lambda: ctypes.CDLL(None).read(fifo, place, 20000), lambda: os.readv(fifo, [view[9000:9003], view[:0], view[:9000]])]
wait("home")
for step, read in enumerate(reads):
    reader = threading.Thread(target=lambda: got.append(read()))
    reader.start()
    while "fuse" not in (sleep := open(f"/proc/self/task/{reader.native_id}/wchan").read()) and "answer" not in sleep:
        time.sleep(0.01)
    os.waitpid(os.fork() or os._exit(0), 0)
    view[:] = b"-" * 20000
    wait(str(step))
    reader.join()
    print(got[-1], memory[:7].decode(), memory[9000:9004].decode())
"#;
    let running = start(&lab, program);
    expect_at(&lab, "home", "node1");
    lab.migrate("away", "node2");
    go_on(&lab, "home");
    for step in ["0", "1"] {
        expect_at(&lab, step, "node2");
        lab.put("jobs/fifo", "abcdef");
        go_on(&lab, step);
    }
    assert_eq!(running.end().ok(), "6 abcdef- ----\n6 def---- abc-\n");
}
