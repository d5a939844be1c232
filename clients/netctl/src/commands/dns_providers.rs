//! Warns of a misspelt `acme-dns-provider`, which would otherwise show only at the next order or renewal.
//!
//! It is no error, because `acme-dns-image` may name a lego with further providers.

use netd_util::shell::Word;

/// The image that [`CODES`] describes.
const IMAGE: &str = "goacme/lego:v4.35.2";
/// The values that its `--dns` accepts, with their aliases.
const CODES: &str = "\
    acme-dns acmedns active24 alidns aliesa allinkl alwaysdata anexia artfiles arvancloud auroradns autodns axelname \
    azion azure azuredns baiducloud beget binarylane bindman bluecat bluecatv2 bookmyname brandit bunny checkdomain \
    civo clouddns cloudflare cloudns cloudru cloudxns com35 conoha conohav3 constellix corenetworks cpanel czechia \
    ddnss derak desec designate digitalocean directadmin dnsexit dnshomede dnsimple dnsmadeeasy dnspod dnsupdate \
    dode domainnameshop domeneshop dreamhost duckdns dyn dyndnsfree dynu easydns edgecenter edgedns edgeone \
    efficientip epik eurodns excedo exec exoscale f5xc fastdns freemyip gandi gandiv5 gcloud gcore gigahostno glesys \
    godaddy googledomains gravity hetzner hostingde hostinger hostingnl hosttech httpnet httpreq huaweicloud \
    hurricane hyperone ibmcloud iij iijdpf infoblox infomaniak internetbs inwx ionos ionoscloud ipv64 ispconfig \
    ispconfigddns iwantmyname jdcloud joker keyhelp leaseweb liara lightsail limacity linode linodev4 liquidweb \
    loopia luadns mailinabox manageengine manual metaname metaregistrar mijnhost mittwald myaddr mydnsjp \
    mythicbeasts namecheap namedotcom namesilo namesurfer nearlyfreespeech neodigit netcup netlify netnod nicmanager \
    nicru nifcloud njalla nodion ns1 octenium onecloudru onlinenet oraclecloud otc ovh pdns plesk porkbun rackspace \
    rainyun rcodezero regfish regru rfc2136 rimuhosting route53 safedns sakuracloud scaleway selectel selectelv2 \
    selfhostde servercow shellrent simply sonic spaceship stackpath syse technitium tencentcloud timewebcloud \
    todaynic transip ucloud ultradns uniteddomains variomedia vegadns vercel versio vinyldns virtualname vkcloud \
    volcengine vscale vultr webnames webnamesca webnamesru websupport wedos westcn yandex yandex360 yandexcloud \
    zoneedit zoneee zonomi";
const MAX_TYPING_ERRORS: usize = 2;

/// Returns a warning if the default lego would refuse this value of the setting.
pub(super) fn find_warning(value: &str) -> Option<String> {
    let typed = model::text::unquoted(value).to_ascii_lowercase();
    if matches!(typed.as_str(), "" | "none") {
        return None;
    }

    let distances = CODES
        .split(' ')
        .map(|code| (strsim::damerau_levenshtein(code, &typed), code));
    let hint = match distances.min()? {
        (0, _) => return None,
        (1..=MAX_TYPING_ERRORS, code) => format!("netctl cluster update acme-dns-provider={}", Word(&code)),
        _ => format!("docker run --rm {IMAGE} dnshelp"),
    };
    Some(model::hint::inline(
        &format!("{IMAGE} has no DNS provider {typed:?}"),
        &hint,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_codes_are_those_of_the_default_image() {
        assert_eq!(IMAGE, model::https::DEFAULT_DNS_IMAGE, "update CODES too");
    }

    #[test]
    fn only_an_unknown_provider_gets_a_warning() {
        for known in ["cloudflare", " 'Route53'", "rfc2136", "dnsupdate", "none", ""] {
            assert_eq!(find_warning(known), None);
        }
        for (typed, end) in [
            ("cloudfare", "=cloudflare"),
            ("route-53", "=route53"),
            ("my-own-server", "dnshelp"),
        ] {
            assert!(find_warning(typed).unwrap().ends_with(end), "{typed}");
        }
    }
}
