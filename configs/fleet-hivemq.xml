<?xml version="1.0" encoding="UTF-8" standalone="yes"?>
<!--
  What a site may do on the broker of its fleet, for HiveMQ with its File RBAC extension (credentials.xml). Written by its manual, not tried.
  The extension does not tie client ids to users: a site could end the connection of another one, but not read or write for it.
  Replace `shop` with the name of your fleet, and set max-packet-size to 262144 in config.xml.
-->
<file-rbac>
  <users>
    <user>
      <name>operator</name>
      <password>change me</password>
      <roles><id>operator</id></roles>
    </user>
    <!-- One for each site. -->
    <user>
      <name>0421</name>
      <password>change me</password>
      <roles><id>site</id></roles>
    </user>
  </users>
  <roles>
    <role>
      <id>operator</id>
      <permissions>
        <permission><topic>trivet/1/fleet/#</topic></permission>
      </permissions>
    </role>
    <role>
      <id>site</id>
      <permissions>
        <permission><topic>trivet/1/fleet/shop/desired</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/ask</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/revoked</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/desired</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/ask</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/resent</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/online</topic></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/status</topic><activity>PUBLISH</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/data</topic><activity>PUBLISH</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/receipt</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/tunnel-in</topic><activity>SUBSCRIBE</activity></permission>
        <permission><topic>trivet/1/fleet/shop/site/${{username}}/tunnel-out</topic><activity>PUBLISH</activity></permission>
      </permissions>
    </role>
  </roles>
</file-rbac>
