use serde_json::json;

use super::*;
use crate::seal::tests::settings;

fn id_token(claims: &Value) -> String {
    format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims.to_string()))
}

fn tokens(refresh_token: Option<&str>) -> Tokens {
    Tokens {
        id_token: Some(id_token(&json!({ "sub": "ann", "sid": "s", "iat": 7, "exp": 607, "name": "Ann" }))),
        access_token: "access".to_owned(),
        refresh_token: refresh_token.map(str::to_owned),
        expires_in: Some(Duration::from_secs(100)),
        userinfo: json!({ "sub": "bob", "name": "Ann", "groups": ["staff"] }).as_object().cloned(),
    }
}

#[test]
fn a_session_is_refreshed_before_its_tokens_expire_and_ends_with_its_lifetime() {
    use Validity::{Expired, RefreshDue, Valid};
    for (refresh_token, keeps_access_token, now, expected) in [
        (Some("r"), false, 1_089, Valid),
        (Some("r"), false, 1_090, RefreshDue),
        (Some("r"), false, 4_601, Expired),
        (None, false, 4_600, Valid),
        (None, true, 1_089, Valid),
        (None, true, 1_090, Expired),
    ] {
        let settings = Settings { keeps_access_token, ..settings() };
        let session = Session::new(String::new(), tokens(refresh_token), &settings, 1_000);
        assert_eq!(session.validity(&settings, now), expected, "{refresh_token:?} at {now}");
    }
}

#[test]
fn changed_settings_apply_to_existing_sessions_but_never_extend_them() {
    let session = Session::new(String::new(), tokens(Some("r")), &settings(), 1_000);
    let lasting = |seconds| Settings { session_lifetime: Duration::from_secs(seconds), ..settings() };
    assert_eq!((session.expires_at(&lasting(60)), session.expires_at(&lasting(9_999))), (1_061, 4_601));
    let passing = Settings { keeps_access_token: true, ..settings() };
    assert_eq!(session.validity(&passing, 1_000), Validity::RefreshDue);
}

#[test]
fn userinfo_verifies_an_email_address_only_with_true() {
    for (in_id_token, in_userinfo, expected) in [
        (false, json!(null), false),
        (true, json!(null), true),
        (true, json!(0), false),
        (true, json!("False"), false),
        (false, json!("true"), true),
    ] {
        let id_token = Some(id_token(&json!({ "email": "a@b", "email_verified": in_id_token })));
        let userinfo = json!({ "email": "a@b", "email_verified": in_userinfo }).as_object().cloned();
        let session =
            Session::new(String::new(), Tokens { id_token, userinfo, ..tokens(None) }, &settings(), 1_000);
        assert_eq!(session.claims()["email_verified"], expected, "{in_id_token} {in_userinfo}");
    }
}

#[test]
fn userinfo_adds_claims_but_cannot_change_the_subject() {
    let session = Session::new(String::new(), tokens(None), &settings(), 1_000);
    assert_eq!(session.userinfo, br#"{"groups":["staff"]}"#);
    assert_eq!((&session.claims()["sub"], &session.claims()["groups"]), (&json!("ann"), &json!(["staff"])));
    assert_eq!(Some(session.id_token()), tokens(None).id_token);
}

#[test]
fn a_new_id_token_overrides_earlier_userinfo_and_long_lived_tokens_are_refreshed_hourly() {
    let session = Session::new(String::new(), tokens(Some("r")), &settings(), 0);
    let (id_token, expires_in) =
        (Some(id_token(&json!({ "groups": [] }))), Some(Duration::from_secs(86_400)));
    let refreshed =
        session.refreshed(Tokens { id_token, expires_in, userinfo: None, ..tokens(None) }, &settings(), 0);
    assert_eq!((&refreshed.claims()["groups"], refreshed.refresh_at), (&json!([]), 3_570));
}

#[test]
fn a_claim_ends_when_userinfo_stops_reporting_it() {
    let userinfo =
        |claims: Value| Tokens { id_token: None, userinfo: claims.as_object().cloned(), ..tokens(None) };
    let id_token = Some(id_token(&json!({ "groups": ["staff"], "roles": ["ops"] })));
    let login = Tokens { id_token, ..userinfo(json!({ "groups": ["staff"], "roles": null })) };
    let mut session = Session::new(String::new(), login, &settings(), 0);
    for (reported, groups) in [
        (json!({}), json!(null)),
        (json!(null), json!(null)),
        (json!({ "groups": ["staff"] }), json!(["staff"])),
    ] {
        session = session.refreshed(userinfo(reported), &settings(), 0);
        assert_eq!(Value::Object(session.claims()), json!({ "groups": groups, "roles": ["ops"] }));
    }
}

#[test]
fn userinfo_replaces_only_the_members_of_a_claim_that_it_reports_or_has_reported() {
    let userinfo = |apps: Value| Tokens {
        id_token: None,
        userinfo: json!({ "apps": apps }).as_object().cloned(),
        ..tokens(None)
    };
    let id_token = Some(id_token(&json!({ "apps": { "wiki": ["read"], "shop": ["read"] } })));
    let login = Tokens { id_token, ..userinfo(json!({ "shop": ["write"] })) };
    let session = Session::new(String::new(), login, &settings(), 0);
    assert_eq!(session.claims()["apps"], json!({ "wiki": ["read"], "shop": ["write"] }));
    let session = session.refreshed(userinfo(json!({})), &settings(), 0);
    assert_eq!(session.claims()["apps"], json!({ "wiki": ["read"] }));
}

#[test]
fn a_member_that_only_the_id_token_had_ends_with_it_while_userinfo_fails() {
    let settings = Settings { uses_userinfo: true, ..settings() };
    let with = |claims: Value, userinfo: Value| Tokens {
        id_token: Some(id_token(&claims)),
        userinfo: userinfo.as_object().cloned(),
        ..tokens(None)
    };
    let in_id_token = json!({ "apps": { "wiki": ["admin"], "shop": { "roles": ["read"], "id": 1 } } });
    for reported in
        [json!({ "apps": { "shop": { "id": 1 }, "blog": [] } }), json!({ "apps": {} }), in_id_token.clone()]
    {
        let session = Session::new(String::new(), with(in_id_token.clone(), reported.clone()), &settings, 0);
        let session = session.refreshed(with(json!({}), Value::Null), &settings, 0);
        assert_eq!(Value::Object(session.claims()), reported);
    }
}

#[test]
fn an_unverified_email_address_is_no_claim() {
    for (verified, has_email) in [
        (json!(null), true),
        (json!(true), true),
        (json!(false), false),
        (json!("false"), false),
        (json!(0), false),
    ] {
        let id_token = Some(id_token(&json!({ "email": "a@b", "email_verified": verified })));
        let session = Session::new(String::new(), Tokens { id_token, ..tokens(None) }, &settings(), 0);
        assert_eq!(session.claims().contains_key("email"), has_email, "{verified}");
    }
}

#[test]
fn an_id_token_that_is_passed_on_is_renewed_before_it_expires() {
    let tokens = || Tokens { expires_in: Some(Duration::from_secs(3_000)), ..tokens(Some("r")) };
    let passing = Settings { required_claims: ["exp".to_owned()].into(), ..settings() };
    let refresh_at = |settings| Session::new(String::new(), tokens(), &settings, 0).refresh_at;
    assert_eq!([settings(), passing].map(refresh_at), [2_970, 577]);
}

#[test]
fn a_required_claim_may_be_nested_or_have_dots_in_its_name() {
    let id_token = Some(id_token(
        &json!({ "realm": { "roles": [] }, "a.example/groups": [], "access": { "a.example": { "roles": [] } } }),
    ));
    let session = Session::new(String::new(), Tokens { id_token, ..tokens(None) }, &settings(), 0);
    for (name, is_missing) in [
        ("realm.roles", false),
        ("a.example/groups", false),
        ("access.a.example.roles", false),
        ("realm.groups", true),
    ] {
        let settings = Settings { required_claims: [name.to_owned()].into(), ..settings() };
        assert_eq!(session.missing_claim(&settings), is_missing.then_some(name));
    }
}

#[test]
fn a_refresh_keeps_what_the_provider_does_not_replace() {
    let session = Session::new(String::new(), tokens(Some("r")), &settings(), 1_000);
    let bare = Tokens { id_token: None, expires_in: None, userinfo: None, ..tokens(None) };
    let refreshed = session.clone().refreshed(bare, &settings(), 2_000);
    assert!(refreshed == Session { refresh_at: 2_570, refresh_count: 1, received_at: 2_000, ..session });
}

#[test]
fn a_session_ends_with_a_passed_id_token_that_cannot_be_renewed() {
    use Validity::{Expired, RefreshDue, Valid};
    let passing = Settings { required_claims: ["exp".to_owned()].into(), ..settings() };
    let tokens = |refresh| Tokens { expires_in: Some(Duration::from_secs(3_000)), ..tokens(refresh) };
    for (refresh_token, refreshed_at, now, expected) in [
        (None, None, 576, Valid),
        (None, None, 577, Expired),
        (Some("r"), None, 577, RefreshDue),
        (Some("r"), None, 900, RefreshDue),
        (Some("r"), Some(100), 577, RefreshDue),
        (Some("r"), Some(577), 606, Valid),
        (Some("r"), Some(577), 607, RefreshDue),
        (Some("r"), Some(607), 607, Expired),
    ] {
        // The cookie lacks `received_at`, and dates from before the token was passed on.
        let login = Session::new(String::new(), tokens(refresh_token), &settings(), 7);
        let mut session = Session { received_at: 0, ..login };
        if let Some(time) = refreshed_at {
            session = session.refreshed(Tokens { id_token: None, ..tokens(None) }, &passing, time);
        }
        assert_eq!(session.validity(&passing, now), expected, "{refresh_token:?} {refreshed_at:?} {now}");
    }
}

#[test]
fn a_verification_applies_only_to_the_address_beside_it() {
    let claims = |(email, verified): (Option<&str>, Option<bool>)| json!({ "email": email, "email_verified": verified });
    let (a, b, yes, no) = (Some("a@x"), Some("b@x"), Some(true), Some(false));
    for (in_id_token, in_userinfo, expected) in [
        ((a, no), (a, yes), (a, yes)),
        ((a, no), (b, yes), (b, yes)),
        ((a, no), (None, yes), (None, no)),
        ((a, None), (None, yes), (a, None)),
        ((a, yes), (None, yes), (a, yes)),
        ((a, yes), (None, no), (None, no)),
        ((a, yes), (a, None), (a, yes)),
        ((a, yes), (b, None), (None, no)),
        ((a, None), (b, None), (b, None)),
    ] {
        let (id_token, userinfo) =
            (Some(id_token(&claims(in_id_token))), claims(in_userinfo).as_object().cloned());
        let merged =
            Session::new(String::new(), Tokens { id_token, userinfo, ..tokens(None) }, &settings(), 0)
                .claims();
        let found = (text(&merged, "email"), merged["email_verified"].as_bool());
        assert_eq!(found, expected, "{in_id_token:?} {in_userinfo:?}");
    }
}

#[test]
fn earlier_userinfo_does_not_verify_a_new_address() {
    let with = |email: &str| Tokens {
        id_token: Some(id_token(&json!({ "email": email }))),
        userinfo: None,
        ..tokens(None)
    };
    let userinfo = json!({ "email": "a@x", "email_verified": true }).as_object().cloned();
    let session = Session::new(String::new(), Tokens { userinfo, ..with("a@x") }, &settings(), 0);
    let is_verified = |email| {
        session.clone().refreshed(with(email), &settings(), 0).claims().contains_key("email_verified")
    };
    assert_eq!(["a@x", "b@x"].map(is_verified), [true, false]);
}

#[test]
fn the_claims_about_the_login_last_until_a_token_replaces_them() {
    let with = |claims| Tokens { id_token: Some(id_token(&claims)), userinfo: None, ..tokens(None) };
    let mut session = Session::new(String::new(), with(json!({ "acr": 2, "groups": 1 })), &settings(), 0);
    for (claims, acr) in [(json!({}), 2), (json!({}), 2), (json!({ "acr": 1 }), 1), (json!({}), 1)] {
        session = session.refreshed(with(claims), &settings(), 0);
        assert_eq!(Value::Object(session.claims()), json!({ "acr": acr }));
    }
}

#[test]
fn a_session_never_ends_early_and_at_most_two_seconds_late() {
    for setting in [60_000, 60_001, 90_500, 3_600_999].map(Duration::from_millis) {
        let settings = Settings { session_lifetime: setting, keeps_access_token: false, ..settings() };
        for login in [1_000_000, 1_000_001, 1_000_500, 1_000_999].map(Duration::from_millis) {
            let session = Session::new(String::new(), tokens(None), &settings, login.as_secs());
            let validity = [0, 2].map(|late| session.validity(&settings, (login + setting).as_secs() + late));
            assert_eq!(validity, [Validity::Valid, Validity::Expired], "{setting:?} from {login:?}");
        }
    }
}

#[test]
fn what_userinfo_has_reported_outlasts_its_failures_whichever_id_tokens_repeat_it() {
    let (settings, staff) = (Settings { uses_userinfo: true, ..settings() }, json!({ "groups": ["staff"] }));
    let id_tokens = [Some(id_token(&staff)), Some(id_token(&json!({}))), None];
    let with =
        |kind: usize, userinfo| Tokens { id_token: id_tokens[kind % 3].clone(), userinfo, ..tokens(None) };
    for case in 0..18 {
        let mut session =
            Session::new(String::new(), with(case / 9, staff.as_object().cloned()), &settings, 0);
        for kind in [case / 3, case] {
            session = session.refreshed(with(kind, None), &settings, 0);
            assert_eq!(Value::Object(session.claims()), staff, "{case}");
        }
        let removed = session.refreshed(with(2, Some(Claims::new())), &settings, 0);
        assert!(removed.claims().get("groups").is_none_or(Value::is_null), "{case}");
    }
}
