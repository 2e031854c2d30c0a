// The GPUs of an emulated host, as both CUDA and NVML describe them.
#pragma once

#include <unistd.h>

#include <array>
#include <cstdlib>
#include <cstring>
#include <string>

namespace mock {

constexpr int MAX_DEVICES = 8;
constexpr size_t DEVICE_BYTES = size_t(80) << 30;
constexpr int COMPUTE_CAPABILITY_MAJOR = 9;
constexpr char DEVICE_NAME[] = "Mock GPU";
// Each GPU has a PCI bus of its own. `topology.xml` has the same numbers.
constexpr int FIRST_PCI_BUS = 0xa0;

// Return the name by which NCCL tells this host from others.
inline std::string read_host_name() {
  if (const char* host_id = std::getenv("NCCL_HOSTID")) {
    return host_id;
  }
  char name[256] = "";
  gethostname(name, sizeof name);
  return name;
}

// The UUID depends on the host. Otherwise weight sync would take the first GPUs of two hosts for
// one GPU, and would not use NCCL between them.
inline std::array<unsigned char, 16> make_uuid(int physical_device) {
  std::array<unsigned char, 16> uuid{};
  uuid[0] = 1 + physical_device;
  size_t host_hash = std::hash<std::string>()(read_host_name());
  std::memcpy(&uuid[8], &host_hash, sizeof host_hash);
  return uuid;
}

}  // namespace mock
