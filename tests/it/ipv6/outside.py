"""A server in the IPv6 network outside a test machine. It responds to HTTP requests with the client's address."""

import socket

server = socket.create_server(("::", 9099), family=socket.AF_INET6)
while True:
    connection, client = server.accept()
    with connection:
        connection.recv(4096)
        connection.sendall(b"HTTP/1.0 200 OK\r\n\r\n" + client[0].encode())
