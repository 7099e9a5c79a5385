use flotilla_rules::model::{App, TlsSettings};
use flotilla_spec::ClientAuth;
use flotilla_test_tls::{Cert, Params};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, date_time_ymd};
use rustls::pki_types::pem::PemObject as _;

use super::*;

fn ca_params(name: &str) -> Params {
    Params::ca(name).serial(7)
}

fn root(name: &str) -> Cert {
    ca_params(name).self_signed()
}

fn intermediate(name: &str, issuer: &Cert) -> Cert {
    ca_params(name).signed_by(issuer)
}

fn client(serial: u64, issuer: &Cert) -> CertificateDer<'static> {
    Params::leaf(&[]).serial(serial).signed_by(issuer).der().clone()
}

fn policy(bundle: &[&Cert], crls: &str) -> Result<Arc<Policy>, String> {
    let ca = bundle.iter().flat_map(|ca| ca.pem().into_bytes()).collect();
    let crls = (!crls.is_empty()).then(|| crls.into());
    Policy::new(
        Some(Arc::new(ClientPolicy { mode: ClientAuth::Require, ca, crls })),
        Path::new("ca"),
        Path::new("crl"),
    )
}

/// Checks that `result` is an error that contains `expected`, or a success if `expected` is empty.
#[track_caller]
fn check<T>(case: &str, result: Result<T, impl ToString>, expected: &str) {
    let error = result.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{case}: {error}");
}

#[test]
fn crls_that_the_client_ca_has_not_signed_are_rejected() {
    let (staff, same_name, other) = (root("staff"), root("staff"), root("other"));
    let sub_ca = intermediate("below", &staff);
    let (wrong_key, unrelated) = ("the newest CRL of `CN=staff` is not signed", "no CRL is signed by a CA");
    for (case, bundle, crls, expected) in [
        ("own", &[&staff][..], staff.crl(1, &[]), ""),
        ("one CA of two", &[&staff, &other], other.crl(1, &[]), ""),
        ("another key", &[&staff], same_name.crl(1, &[]), wrong_key),
        ("another key, appended", &[&staff], staff.crl(1, &[]) + &same_name.crl(2, &[]), wrong_key),
        ("unrelated", &[&staff], other.crl(1, &[]), unrelated),
        ("an unknown intermediate alone", &[&staff], sub_ca.crl(1, &[]), unrelated),
        ("a listed intermediate", &[&staff, &sub_ca], sub_ca.crl(1, &[]), ""),
        ("the whole chain", &[&staff], staff.crl(1, &[]) + &sub_ca.crl(2, &[]), ""),
        ("after a key rollover", &[&same_name], staff.crl(1, &[]) + &same_name.crl(2, &[]), ""),
    ] {
        check(case, policy(bundle, &crls), expected);
    }
}

#[test]
fn an_rsa_signed_crl_from_openssl_is_accepted() {
    let testdata = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata");
    let (client_ca, client_crl) = (Some(testdata.join("rsa-ca.pem")), Some(testdata.join("rsa-crl.pem")));
    check("RSA", Policy::load(&TlsSettings { client_ca, client_crl, ..Default::default() }, None), "");
}

#[test]
fn the_crl_of_an_intermediate_that_clients_send_is_applied() {
    let staff = root("staff");
    let sub_ca = intermediate("below", &staff);
    let policy = policy(&[&staff], &(staff.crl(1, &[]) + &sub_ca.crl(1, &[2]))).unwrap();
    for (serial, expected) in [(1, ""), (2, "Revoked")] {
        check("client", policy.verify(&[client(serial, &sub_ca), sub_ca.der().clone()]), expected);
    }
}

#[test]
fn a_new_ca_or_crl_is_validated_together_with_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let [ca, list] = ["ca", "crl"].map(|name| directory.path().join(name));
    let mut app = App::http("web", ([127, 0, 0, 1], 443).into(), ["a:1"]);
    app.ports[0].tls = Some(TlsSettings {
        client_ca: Some(ca.clone()),
        client_crl: Some(list.clone()),
        ..TlsSettings::default()
    });
    let staff = root("staff");
    std::fs::write(&ca, staff.pem()).unwrap();
    let own = CertificateRevocationListDer::from_pem_slice(staff.crl(1, &[]).as_bytes()).unwrap().to_vec();
    // The extension `cRLNumber` (2.5.29.20) becomes `deltaCRLIndicator` (2.5.29.27), which has the same syntax.
    let mut delta = own.clone();
    delta[memchr::memmem::find(&own, &[6, 3, 85, 29, 20]).unwrap() + 4] = 27;
    let unrelated = root("other").crl(1, &[]).into_bytes();
    for (content, expected) in [(own, ""), (delta, "UnsupportedDeltaCrl"), (unrelated, "no CRL is signed")] {
        std::fs::write(&list, content).unwrap();
        check("the CRL", crate::file_validation::validate_file(&app, &list).map(drop), expected);
    }
    check("the CA", crate::file_validation::validate_file(&app, &ca).map(drop), "no CRL is signed");
}

#[test]
fn a_ca_is_accepted_as_a_client_only_if_it_is_self_signed_and_listed() {
    let with = |name, change: fn(&mut CertificateParams)| ca_params(name).with(change).self_signed();
    let (listed, revoked, unlisted) = (root("listed"), root("revoked"), root("listed"));
    let expired = with("expired", |params| params.not_after = date_time_ymd(2020, 1, 1));
    let server =
        with("server", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    let (sub_ca, listed_sub_ca) = (intermediate("below", &listed), intermediate("listed below", &listed));
    let policy =
        policy(&[&listed, &revoked, &expired, &server, &listed_sub_ca], &revoked.crl(1, &[7])).unwrap();
    for (case, ca, expected) in [
        ("listed", &listed, ""),
        ("revoked", &revoked, "Revoked"),
        ("expired", &expired, "expired"),
        ("for servers", &server, "InvalidPurpose"),
        ("the same name with another key", &unlisted, "marked as a CA (CA:TRUE)"),
        ("an intermediate", &sub_ca, "marked as a CA (CA:TRUE)"),
        ("a listed intermediate", &listed_sub_ca, "marked as a CA (CA:TRUE)"),
    ] {
        check(case, policy.verify(std::slice::from_ref(ca.der())), expected);
    }
}

#[test]
fn a_crl_in_the_file_of_the_ca_is_applied() {
    let staff = root("staff");
    let ca = (staff.pem() + &staff.crl(1, &[2])).into_bytes();
    let source = ClientPolicy { mode: ClientAuth::Require, ca, crls: None };
    let policy = Policy::new(Some(Arc::new(source)), Path::new("ca"), Path::new("")).unwrap();
    for (serial, expected) in [(1, ""), (2, "Revoked")] {
        check("client", policy.verify(&[client(serial, &staff)]), expected);
    }
}

#[test]
fn a_damaged_ca_is_skipped_but_a_damaged_crl_is_not() {
    let (staff, other) = (root("staff"), root("other"));
    let policy = |ca: String| {
        let source = ClientPolicy { mode: ClientAuth::Require, ca: ca.into(), crls: None };
        Policy::new(Some(Arc::new(source)), Path::new("ca"), Path::new(""))
    };
    let partial = policy(staff.pem() + &other.pem()[..200]).unwrap();
    check("the intact CA", partial.verify(&[client(1, &staff)]), "");
    check("the damaged CA", partial.verify(&[client(1, &other)]), "UnknownIssuer");
    assert!(partial.unusable[0].starts_with(&format!("ca: line {}: ", staff.pem().lines().count() + 1)));
    check("no intact CA", policy(other.pem()[..200].to_owned()), "no END line");
    check("a CRL", policy(staff.pem() + &staff.crl(1, &[2])[..60]), "malformed or truncated");
}

#[test]
fn no_way_of_joining_files_loses_a_crl() {
    let forms: [fn(&str) -> Vec<u8>; 6] = [
        |pem| pem.into(),
        |pem| pem.trim().into(),
        |pem| format!("\u{feff}{pem}").into(),
        |pem| pem.replace('\n', "").into(),
        |pem| pem.replace('\n', "\r\n  ").into(),
        |pem| CertificateRevocationListDer::from_pem_slice(pem.as_bytes()).unwrap().to_vec(),
    ];
    let cas = [root("staff"), root("other")];
    let (bundle, lists) = (cas[0].pem() + cas[1].pem().trim(), cas.each_ref().map(|ca| ca.crl(1, &[2])));
    for (one, other) in (0..forms.len()).flat_map(|one| (0..forms.len()).map(move |other| (one, other))) {
        let (first, second) = (forms[one](&lists[0]), forms[other](&lists[1]));
        let (joined, case) = ([&first[..], &second].concat(), format!("forms {one} and {other}"));
        for (ca, crls) in
            [([bundle.as_bytes(), &joined].concat(), None), (bundle.clone().into(), Some(joined))]
        {
            let source = Some(Arc::new(ClientPolicy { mode: ClientAuth::Require, ca, crls }));
            let policy = Policy::new(source, Path::new("ca"), Path::new("crl")).expect(&case);
            for ca in &cas {
                check(&case, policy.verify(&[client(1, ca)]), "");
                check(&case, policy.verify(&[client(2, ca)]), "Revoked");
            }
        }
        let utf16: Vec<u8> = lists[1].encode_utf16().flat_map(u16::to_le_bytes).collect();
        for damaged in [&second[..60], &second[10..], &utf16[..]] {
            check(&case, find_crls(&[&first[..], damaged].concat()), "malformed or truncated");
        }
    }
}

#[test]
fn only_a_ca_within_its_validity_period_can_be_an_issuer() {
    use rcgen::{BasicConstraints, IsCa};
    let staff = root("staff");
    for kind in [IsCa::Ca(BasicConstraints::Unconstrained), IsCa::ExplicitNoCa, IsCa::NoCa] {
        let (is_ca, case) = (matches!(kind, IsCa::Ca(_)), format!("{kind:?}"));
        let period = (date_time_ymd(2020, 1, 1), date_time_ymd(2022, 1, 1));
        let listed = ca_params("ann")
            .with(|it| (it.is_ca, (it.not_before, it.not_after)) = (kind, period))
            .with(|it| it.key_usages.clear())
            .self_signed();
        let verifier = policy(&[&staff, &listed], "").unwrap().verifier.clone().unwrap();
        for year in [2019, 2021, 2023] {
            let now =
                UnixTime::since_unix_epoch(std::time::Duration::from_secs((year - 1970) * 365 * 86_400));
            let admitted = [client(1, &staff), listed.der().clone(), client(1, &listed)]
                .map(|leaf| verifier.verify_client_cert(&leaf, &[], now).is_ok());
            assert_eq!(admitted, [true, year == 2021, year == 2021 && is_ca], "{case} in {year}");
        }
    }
}

#[test]
fn a_crl_applies_wherever_it_is_published() {
    let point = |url: &str| rcgen::CrlDistributionPoint { uris: vec![url.to_owned()] };
    let (staff, time) = (root("staff"), date_time_ymd(2020, 1, 1));
    let crl = |url, serial: u64| {
        let params = rcgen::CertificateRevocationListParams {
            this_update: time,
            next_update: date_time_ymd(2021, 1, 1),
            crl_number: serial.into(),
            issuing_distribution_point: Some(rcgen::CrlIssuingDistributionPoint {
                distribution_point: point(url),
                scope: None,
            }),
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: time,
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        params.signed_by(staff.issuer()).unwrap().pem().unwrap()
    };
    let policy = policy(&[&staff], &(crl("http://a/", 2) + &crl("http://b/", 3))).unwrap();
    for url in [None, Some("http://a/"), Some("http://old/")] {
        for (serial, expected) in [(1, ""), (2, "Revoked"), (3, "Revoked")] {
            let params =
                Params::leaf(&[]).serial(serial).with(|it| it.crl_distribution_points.extend(url.map(point)));
            check(
                &format!("{url:?} {serial}"),
                policy.verify(&[params.signed_by(&staff).der().clone()]),
                expected,
            );
        }
    }
}
