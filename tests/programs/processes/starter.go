// Starts a program, one that is missing, and, when the file `other` is there, one as another user.
package main

import (
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"time"
)

func run(program string, attributes *syscall.SysProcAttr) {
	command := exec.Command(program, "-u")
	command.Stdout, command.SysProcAttr = os.Stdout, attributes
	if err := command.Run(); err != nil {
		fmt.Println(err)
	}
}

func main() {
	run("id", nil)
	run("/nowhere", nil)
	os.WriteFile("plain", nil, 0o644)
	for _, err := os.Stat("other"); err != nil; _, err = os.Stat("other") {
		time.Sleep(20 * time.Millisecond)
	}
	run("id", &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}})
}
