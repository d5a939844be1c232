<?xml version="1.0" encoding="utf-8"?>
<!-- It names no interface: firewalld rejects its configuration if another zone has the same one. -->
<zone target="ACCEPT">
  <short>netd</short>
  <description>The tasks of netd, on the interfaces nv+. They reach the outside and this host, like the containers in Docker's zone.</description>
  <forward/>
</zone>
