//! Minimal filter modules, for tests of module distribution rather than filter behaviour.

/// Returns a WebAssembly filter module that does nothing. `padding` goes into a custom section, to vary the module's
/// hash and size.
pub fn noop_filter(padding: &[u8]) -> Vec<u8> {
    let mut module = b"\0asm\x01\0\0\0".to_vec();
    // The types `() -> ()` and `(i32) -> i32`, and a function of each.
    section(1, &[2, 0x60, 0, 0, 0x60, 1, 0x7f, 1, 0x7f], &mut module);
    section(3, &[2, 0, 1], &mut module);
    // One page of memory.
    section(5, &[1, 0, 1], &mut module);
    let export = |name: &str, kind: u8, index: u8| {
        let length = u8::try_from(name.len()).expect("names are short");
        [&[length], name.as_bytes(), &[kind, index]].concat()
    };
    let exports = [
        export("memory", 2, 0),
        export("proxy_abi_version_0_2_1", 0, 0),
        export("proxy_on_memory_allocate", 0, 1),
    ];
    section(7, &[&[3], exports.concat().as_slice()].concat(), &mut module);
    // The first function returns immediately, and the second returns 1024.
    section(10, &[2, 2, 0, 0x0b, 5, 0, 0x41, 0x80, 0x08, 0x0b], &mut module);
    // A custom section starts with its name.
    section(0, &[&[1, b'x'], padding].concat(), &mut module);
    module
}

fn section(kind: u8, content: &[u8], module: &mut Vec<u8>) {
    module.push(kind);
    let mut length = content.len();
    loop {
        // LEB128: seven value bits per byte, and a continuation bit.
        let bits = u8::try_from(length & 0x7f).expect("seven bits");
        length >>= 7;
        module.push(if length == 0 { bits } else { bits | 0x80 });
        if length == 0 {
            break;
        }
    }
    module.extend(content);
}
