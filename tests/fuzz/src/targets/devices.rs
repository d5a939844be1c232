//! The fuzz target for devices: paths, CDI names and GPUs as users ask for them, and a node's list of its devices.

use model::{
    api::DeviceList,
    spec::{HostAccess, HostDevice},
};

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut access = HostAccess::default();
    let _ = (
        access.set_devices(&text),
        access.set_gpus(&text),
        access.set_shm_size(&text),
    );
    let _ = (access.counted_gpus(), access.privilege());
    if let Ok(device) = text.parse::<HostDevice>() {
        // The log stores this text.
        assert_eq!(device.to_string().parse(), Ok(device));
    }
    if let Ok(list) = serde_json::from_slice::<DeviceList>(bytes) {
        list.contains("/dev/tty7");
    }
    let names = Vec::from_iter(text.split([' ', '/']).take(50).map(str::to_owned));
    let mut list = DeviceList::default();
    list.insert("/dev", &names);
    for name in names {
        assert!(list.contains(&format!("/dev/{name}")), "{name:?} is not in {list:?}");
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        "/dev/sda:/dev/xvda:rw",
        "/dev/fuse,nvidia.com/gpu=0:1",
        r#""device=0,1","capabilities=compute,utility",driver=nvidia"#,
        "count=2",
        "64m",
        "fuse tty0 tty1 tty02 loop65534 loop65535",
        r#"{"/dev":"fuse tty[0-63]","/dev/pts":"*"}"#,
    ];
    examples.map(Vec::from).into()
}
