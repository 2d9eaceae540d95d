//! Has a new program call execve(2) before its first instruction, over which the code is written.

/// `mov eax, EXECVE; syscall; mov edi, 126; mov eax, EXIT; syscall`. The code sets `eax` itself, as the thread
/// stands in the first execve(2), whose end overwrites that register.
pub const CODE: [u8; 19] = *b"\xb8\x3b\0\0\0\x0f\x05\xbf\x7e\0\0\0\xb8\x3c\0\0\0\x0f\x05";
