use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    ExtendedKeyUsagePurpose, IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;
use crate::{AppConfig, files::validate};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(7.into());
    params
}

fn self_signed(params: CertificateParams) -> Ca {
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn root(name: &str) -> Ca {
    self_signed(ca_params(name))
}

fn intermediate(name: &str, issuer: &Ca) -> Ca {
    CertifiedIssuer::signed_by(ca_params(name), KeyPair::generate().unwrap(), issuer).unwrap()
}

fn client(serial: u64, issuer: &Ca) -> CertificateDer<'static> {
    let mut params = CertificateParams::default();
    params.serial_number = Some(serial.into());
    params.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap().into()
}

fn crl(issuer: &Ca, number: u64, serials: &[u64]) -> rcgen::CertificateRevocationList {
    let this_update = date_time_ymd(2020, 1, 1);
    let entry = |serial: &u64| RevokedCertParams {
        serial_number: (*serial).into(),
        revocation_time: this_update,
        reason_code: None,
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update,
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: number.into(),
        issuing_distribution_point: None,
        revoked_certs: serials.iter().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params.signed_by(issuer).unwrap()
}

fn crl_pem(issuer: &Ca, number: u64, serials: &[u64]) -> String {
    crl(issuer, number, serials).pem().unwrap()
}

fn policy(bundle: &[&Ca], crls: &str) -> Result<Arc<Policy>, String> {
    let ca = bundle.iter().flat_map(|ca| ca.pem().into_bytes()).collect();
    let crls = (!crls.is_empty()).then(|| crls.into());
    Policy::new(
        Some(Arc::new(ClientPolicy { mode: ClientAuth::Required, ca, crls })),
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
        ("own", &[&staff][..], crl_pem(&staff, 1, &[]), ""),
        ("one CA of two", &[&staff, &other], crl_pem(&other, 1, &[]), ""),
        ("another key", &[&staff], crl_pem(&same_name, 1, &[]), wrong_key),
        (
            "another key, appended",
            &[&staff],
            crl_pem(&staff, 1, &[]) + &crl_pem(&same_name, 2, &[]),
            wrong_key,
        ),
        ("unrelated", &[&staff], crl_pem(&other, 1, &[]), unrelated),
        ("an unknown intermediate alone", &[&staff], crl_pem(&sub_ca, 1, &[]), unrelated),
        ("a listed intermediate", &[&staff, &sub_ca], crl_pem(&sub_ca, 1, &[]), ""),
        ("the whole chain", &[&staff], crl_pem(&staff, 1, &[]) + &crl_pem(&sub_ca, 2, &[]), ""),
        ("after a key rollover", &[&same_name], crl_pem(&staff, 1, &[]) + &crl_pem(&same_name, 2, &[]), ""),
    ] {
        check(case, policy(bundle, &crls), expected);
    }
}

#[test]
fn an_rsa_signed_crl_from_openssl_is_accepted() {
    let testdata = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata");
    let (client_ca, client_crl) = (Some(testdata.join("rsa-ca.pem")), Some(testdata.join("rsa-crl.pem")));
    check("RSA", Policy::load(&TlsConfig { client_ca, client_crl, ..TlsConfig::default() }, None), "");
}

#[test]
fn the_crl_of_an_intermediate_that_clients_send_is_applied() {
    let staff = root("staff");
    let sub_ca = intermediate("below", &staff);
    let policy = policy(&[&staff], &(crl_pem(&staff, 1, &[]) + &crl_pem(&sub_ca, 1, &[2]))).unwrap();
    for (serial, expected) in [(1, ""), (2, "Revoked")] {
        check("client", policy.verify(&[client(serial, &sub_ca), sub_ca.der().clone()]), expected);
    }
}

#[test]
fn a_new_ca_or_crl_is_validated_together_with_the_other() {
    let directory = tempfile::tempdir().unwrap();
    let [ca, list] = ["ca", "crl"].map(|name| directory.path().join(name));
    let mut app = AppConfig::http("web", ([127, 0, 0, 1], 443).into(), ["a:1"]);
    app.ports[0].tls = Some(TlsConfig {
        client_ca: Some(ca.clone()),
        client_crl: Some(list.clone()),
        ..TlsConfig::default()
    });
    let staff = root("staff");
    std::fs::write(&ca, staff.pem()).unwrap();
    let own = crl(&staff, 1, &[]).der().to_vec();
    // The extension `cRLNumber` (2.5.29.20) becomes `deltaCRLIndicator` (2.5.29.27), which has the same syntax.
    let mut delta = own.clone();
    delta[memchr::memmem::find(&own, &[6, 3, 85, 29, 20]).unwrap() + 4] = 27;
    let unrelated = crl_pem(&root("other"), 1, &[]).into_bytes();
    for (content, expected) in [(own, ""), (delta, "UnsupportedDeltaCrl"), (unrelated, "no CRL is signed")] {
        std::fs::write(&list, content).unwrap();
        check("the CRL", validate(&app, &list), expected);
    }
    check("the CA", validate(&app, &ca), "no CRL is signed");
}

#[test]
fn a_ca_is_accepted_as_a_client_only_if_it_is_self_signed_and_listed() {
    let with = |name, change: fn(&mut CertificateParams)| {
        let mut params = ca_params(name);
        change(&mut params);
        self_signed(params)
    };
    let (listed, revoked, unlisted) = (root("listed"), root("revoked"), root("listed"));
    let expired = with("expired", |params| params.not_after = date_time_ymd(2020, 1, 1));
    let server =
        with("server", |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    let (sub_ca, listed_sub_ca) = (intermediate("below", &listed), intermediate("listed below", &listed));
    let policy =
        policy(&[&listed, &revoked, &expired, &server, &listed_sub_ca], &crl_pem(&revoked, 1, &[7])).unwrap();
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
