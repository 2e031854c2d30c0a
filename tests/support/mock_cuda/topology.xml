<!-- A host as NCCL sees it: eight H100s, which an NVSwitch joins. -->
<system version="1">
  <cpu numaid="0">
    <pci busid="0000:a0:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="0" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a1:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="1" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a2:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="2" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a3:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="3" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a4:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="4" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a5:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="5" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a6:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="6" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
    <pci busid="0000:a7:00.0" class="0x030200" vendor="0x10de" device="0x2330" subsystem_vendor="0x10de" subsystem_device="0x16c1" link_speed="32.0 GT/s PCIe" link_width="16">
      <gpu dev="7" sm="90"><nvlink target="0000:f0:00.0" count="18" tclass="0x068000"/></gpu>
    </pci>
  </cpu>
</system>
