// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {Ownable} from "@openzeppelin/contracts/access/Ownable.sol";
import {Ownable2Step} from "@openzeppelin/contracts/access/Ownable2Step.sol";
import {EnumerableSet} from "@openzeppelin/contracts/utils/structs/EnumerableSet.sol";
import {IVerifierRegistry} from "../interfaces/IVerifierRegistry.sol";

/// @title VerifierRegistry
/// @notice Lists the verifiers that the network trusts. See `IVerifierRegistry`.
contract VerifierRegistry is IVerifierRegistry, Ownable2Step {
    using EnumerableSet for EnumerableSet.AddressSet;

    mapping(address account => uint40) public removedAt;

    EnumerableSet.AddressSet private _admitted;

    constructor(address owner_) Ownable(owner_) {}

    /// @inheritdoc IVerifierRegistry
    function admit(address account) external onlyOwner {
        if (removedAt[account] != 0) revert WasRemoved(account);
        if (!_admitted.add(account)) revert AlreadyAdmitted(account);
        emit VerifierAdmitted(account);
    }

    /// @inheritdoc IVerifierRegistry
    function remove(address account) external onlyOwner {
        if (!_admitted.remove(account)) revert NotAdmitted(account);
        removedAt[account] = uint40(block.timestamp);
        emit VerifierRemoved(account);
    }

    /// @inheritdoc IVerifierRegistry
    function listVerifiers() external view returns (address[] memory) {
        return _admitted.values();
    }

    /// @inheritdoc IVerifierRegistry
    function requireAdmitted(address account) external view {
        if (!isAdmitted(account)) revert NotAdmitted(account);
    }

    /// @inheritdoc IVerifierRegistry
    function isAdmitted(address account) public view returns (bool) {
        return _admitted.contains(account);
    }

    /// @inheritdoc IVerifierRegistry
    function owner() public view override(IVerifierRegistry, Ownable) returns (address) {
        return super.owner();
    }

    /// @notice Always reverts, because without an owner nobody could remove a verifier that lies.
    function renounceOwnership() public pure override {
        revert OwnerIsRequired();
    }
}
