//! Compiles programs that were written against released versions of this crate. Nothing runs them, so they add no code
//! to this executable.

#![allow(warnings, reason = "the programs are never edited or called, and may use deprecated names")]

#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/admin_api.rs"]
mod admin_api;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/admin_api_0_3.rs"]
mod admin_api_0_3;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/balance.rs"]
mod balance;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/balance_0_3.rs"]
mod balance_0_3;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/layers.rs"]
mod layers;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/layers_0_3.rs"]
mod layers_0_3;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/literals_0_4.rs"]
mod literals_0_4;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/route_by_host.rs"]
mod route_by_host;
#[rustfmt::skip]
#[path = "../../../../chaos-tests/testdata/released/library/route_by_host_0_3.rs"]
mod route_by_host_0_3;
