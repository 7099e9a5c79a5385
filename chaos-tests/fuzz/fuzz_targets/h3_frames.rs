#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| flotilla_proxy::fuzz::h3_frames(data));
