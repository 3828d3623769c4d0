// Resolves each line of standard input with Go's own resolver, and prints the first address or the error.
package main

import (
	"bufio"
	"fmt"
	"net"
	"os"
)

func main() {
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		if addresses, err := net.LookupHost(lines.Text()); err != nil {
			fmt.Println(err)
		} else {
			fmt.Println(addresses[0])
		}
	}
}
