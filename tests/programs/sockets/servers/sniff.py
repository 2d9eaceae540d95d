"""Prints whether the next 300 packets of UDP on eth0 show the words of talk.py."""
import socket

with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as device:
    device.bind(("eth0", 0x800))
    packets = (packet for packet in iter(lambda: device.recv(1 << 17), b"") if packet[9] == socket.IPPROTO_UDP)
    print(any(b"nobody else may read" in next(packets) for _ in range(300)))
