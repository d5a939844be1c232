use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use super::*;

/// A leaf for the first 90 days of 1970, the CA that has issued it, and the leaf's key, all in PEM.
struct Files {
    leaf: String,
    issuer: String,
    key: String,
}

fn issue(name: &str) -> Files {
    let ca_key = KeyPair::generate().unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "Test CA");

    let key = KeyPair::generate().unwrap();
    let mut leaf = CertificateParams::new([name.to_owned()]).unwrap();
    leaf.not_before = rcgen::date_time_ymd(1970, 1, 1);
    leaf.not_after = rcgen::date_time_ymd(1970, 4, 1);
    leaf.use_authority_key_identifier_extension = true;
    // The serial number of the example in RFC 9773 4.1, whose encoding needs a leading zero.
    leaf.serial_number = Some(0x8765_4321_u64.into());

    Files {
        leaf: leaf.signed_by(&key, &Issuer::from_params(&ca, &ca_key)).unwrap().pem(),
        issuer: ca.self_signed(&ca_key).unwrap().pem(),
        key: key.serialize_pem(),
    }
}

/// Returns a complete certificate for the first 90 days of 1970.
pub(crate) fn certificate(name: &str) -> Certificate {
    let Files { leaf, issuer, key } = issue(name);
    Certificate::parse(format!("{leaf}{issuer}{key}").as_bytes(), name).unwrap()
}

#[test]
fn pem_is_read_as_people_have_it() {
    let Files { leaf, issuer, key } = issue("*.a.test");
    let plain = format!("{leaf}{issuer}{key}");
    let texts = [
        format!("{key}{issuer}{leaf}"),
        format!("\u{feff}Bag Attributes\n{plain}").replace('\n', " \r\n  "),
        [leaf.trim(), issuer.trim(), key.trim()].concat(),
        [leaf.trim(), issuer.trim(), key.trim()].join("\u{feff}"),
        format!("{}{plain}", issue("last-year.test").key),
    ];
    let utf16 = Vec::from_iter(format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes));
    let latin1 = [b"# Zertifikat f\xfcr M\xfcller\n", plain.as_bytes()].concat();

    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16, latin1]) {
        let certificate = Certificate::parse(&bytes, "shop.a.test").unwrap();
        assert_eq!(certificate.pem, plain);
        assert_eq!(certificate.chain_pem(), format!("{leaf}{issuer}"));
    }
}

#[test]
fn a_refusal_names_its_cause() {
    let Files { leaf, issuer, key } = issue("a.test");
    let other = issue("*.a.test");
    for (text, error) in [
        (leaf.clone(), CertificateError::NoKey),
        (key.clone(), CertificateError::NoCertificate),
        (format!("0\u{82}\0{leaf}"), CertificateError::Binary),
        (format!("{key}{leaf:.200}"), CertificateError::DamagedPem),
        (
            format!("{leaf}{}", other.key),
            CertificateError::WrongKey("a.test".into()),
        ),
        (
            format!("{issuer}{key}"),
            CertificateError::OnlyAuthorities("a.test".into()),
        ),
        (
            leaf.replace("CERTIFICATE", "CERTIFICATE REQUEST") + &key,
            CertificateError::OnlyRequest,
        ),
        (leaf.replace("CERTIFICATE", "PKCS7") + &key, CertificateError::Pkcs7),
        (
            key.replace("PRIVATE", "ENCRYPTED PRIVATE") + &leaf,
            CertificateError::EncryptedKey,
        ),
        (
            key.replace("PRIVATE", "OPENSSH PRIVATE") + &leaf,
            CertificateError::SshKey,
        ),
    ] {
        assert_eq!(Certificate::parse(text.as_bytes(), "a.test").err(), Some(error));
    }

    for name in ["a.test", "c.b.a.test"] {
        let error = Certificate::parse(format!("{}{}", other.leaf, other.key).as_bytes(), name).err();
        let wanted = format!("has a certificate for [*.a.test], not for {name}");
        assert_eq!(error.unwrap().to_string(), wanted);
    }
}

#[test]
fn a_chain_without_the_issuer_is_accepted_and_noted() {
    let Files { leaf, key, .. } = issue("a.test");
    let alone = Certificate::parse((leaf + &key).as_bytes(), "a.test").unwrap();
    assert_eq!(alone.missing_issuer.as_deref(), Some("CN=Test CA"));
    assert_eq!(certificate("a.test").missing_issuer, None);

    let own = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let own = own.cert.pem() + &own.signing_key.serialize_pem();
    assert_eq!(
        Certificate::parse(own.as_bytes(), "a.test").unwrap().missing_issuer,
        None
    );
}

#[test]
fn the_renewal_id_keeps_the_leading_zero_of_the_serial_number() {
    assert!(certificate("a.test").renewal_id.unwrap().ends_with(".AIdlQyE"));
}
