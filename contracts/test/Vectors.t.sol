// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {IEvidenceDesk, SeatNumber, Statement, WorkNumber} from "../interfaces/IEvidenceDesk.sol";
import {IJobMarket} from "../interfaces/IJobMarket.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {IViolationCourt} from "../interfaces/IViolationCourt.sol";
import {EvidenceLib} from "../libraries/EvidenceLib.sol";
import {MarketFixture} from "./MarketFixture.sol";

/// @notice The digests that the contracts compute are those that eth-account wrote into tests/vectors/eip712.json.
contract VectorsTest is MarketFixture {
    string internal json;
    uint256 internal constant CASES = 4;

    function setUp() public {
        deploy();
        json = vm.readFile("tests/vectors/eip712.json");
    }

    /// @dev The code of `from` at the address of the vector's domain: it then computes that domain.
    function placed(string memory name, address from) internal returns (address where) {
        string memory base = string.concat("$.domains.", name);
        vm.chainId(vm.parseJsonUint(json, string.concat(base, ".chainId")));
        where = vm.parseJsonAddress(json, string.concat(base, ".verifyingContract"));
        vm.etch(where, from.code);
    }

    function path(string memory kind, uint256 i) internal pure returns (string memory) {
        bytes1 digit = bytes1(uint8(0x30 + i));
        return string.concat("$.vectors.", kind, ".cases[", string(abi.encodePacked(digit)), "]");
    }

    function num(string memory base, string memory name) internal view returns (uint256) {
        return vm.parseJsonUint(json, string.concat(base, ".message.", name));
    }

    function word(string memory base, string memory name) internal view returns (bytes32) {
        return vm.parseJsonBytes32(json, string.concat(base, ".message.", name));
    }

    function who(string memory base, string memory name) internal view returns (address) {
        return vm.parseJsonAddress(json, string.concat(base, ".message.", name));
    }

    function same(string memory base, bytes32 digest) internal view {
        eq(digest, vm.parseJsonBytes32(json, string.concat(base, ".digest")), base);
        bytes memory signature = vm.parseJsonBytes(json, string.concat(base, ".signature"));
        eq(ECDSA.recover(digest, signature), vm.parseJsonAddress(json, "$.signer"), base);
    }

    function test_SignerGrant() public {
        IStakeVault c = IStakeVault(placed("StakeVault", address(vault)));
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("SignerGrant", i);
            same(
                b,
                c.grantDigest(who(b, "account"), who(b, "signer"), num(b, "nonce"), uint64(num(b, "deadline")))
            );
        }
    }

    function test_ViolationReport() public {
        IViolationCourt c = IViolationCourt(placed("ViolationCourt", address(court)));
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("ViolationReport", i);
            same(
                b,
                c.reportDigest(
                    word(b, "caseId"),
                    who(b, "verifier"),
                    uint128(num(b, "keep")),
                    word(b, "evidenceHash"),
                    uint64(num(b, "deadline"))
                )
            );
        }
    }

    function test_ArbitrationVerdict() public {
        IViolationCourt c = IViolationCourt(placed("ViolationCourt", address(court)));
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("ArbitrationVerdict", i);
            same(
                b,
                c.verdictDigest(
                    word(b, "caseId"),
                    uint8(num(b, "round")),
                    uint8(num(b, "ruling")),
                    word(b, "transcriptHash"),
                    uint64(num(b, "deadline"))
                )
            );
        }
    }

    /// @dev The evidence desk writes out what workers sign.
    function workNumber(string memory b) internal view returns (WorkNumber memory) {
        return
            WorkNumber(
                num(b, "jobId"),
                uint32(num(b, "slot")),
                uint32(num(b, "nonce")),
                who(b, "verifier"),
                uint64(num(b, "session")),
                uint64(num(b, "sequence"))
            );
    }

    function test_FrameCommitment() public {
        IEvidenceDesk c = IEvidenceDesk(deployCode("EvidenceDesk", abi.encode(placed("JobMarket", address(market)))));
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("FrameCommitment", i);
            Statement memory s;
            s.step = uint64(num(b, "step"));
            s.rest = new bytes32[](5);
            (s.rest[0], s.rest[1]) = (bytes32(num(b, "microbatch")), bytes32(num(b, "direction")));
            (s.rest[2], s.rest[3]) = (word(b, "inputHash"), word(b, "outputHash"));
            s.rest[4] = word(b, "weightsHash");
            same(b, c.statementDigest(workNumber(b), s));
        }
    }

    function test_StageGradient() public {
        IEvidenceDesk c = IEvidenceDesk(deployCode("EvidenceDesk", abi.encode(placed("JobMarket", address(market)))));
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("StageGradient", i);
            Statement memory s;
            (s.gradient, s.step) = (true, uint64(num(b, "step")));
            s.rest = new bytes32[](4);
            (s.rest[0], s.rest[1]) = (word(b, "acceptedSet"), bytes32(num(b, "count")));
            (s.rest[2], s.rest[3]) = (word(b, "gradientHash"), word(b, "weightsHash"));
            same(b, c.statementDigest(workNumber(b), s));
        }
    }

    function seatDigest(
        SeatNumber calldata number,
        bytes32[] calldata rest
    ) external view returns (bytes32) {
        bytes32 separator = vm.parseJsonBytes32(json, "$.domains.JobMarket.separator");
        return EvidenceLib.seatDigest(separator, number, rest);
    }

    function test_StepRecord() public view {
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("StepRecord", i);
            SeatNumber memory number;
            (number.jobId, number.step, number.round) = (num(b, "jobId"), uint64(num(b, "step")), uint32(num(b, "view")));
            bytes32[] memory rest = new bytes32[](4);
            (rest[0], rest[1], rest[3]) = (word(b, "payRoot"), bytes32(num(b, "total")), word(b, "rest"));
            if (vm.parseJsonBool(json, string.concat(b, ".message.last"))) rest[2] = bytes32(uint256(1));
            same(b, this.seatDigest(number, rest));
        }
    }

    /// @dev Vector 0 has kind 0, which no round message has.
    function test_RoundMessage() public view {
        for (uint256 i = 1; i < CASES; ++i) {
            string memory b = path("RoundMessage", i);
            SeatNumber memory number;
            (number.jobId, number.step, number.round) = (num(b, "jobId"), uint64(num(b, "step")), uint32(num(b, "round")));
            (number.kind, number.index) = (uint8(num(b, "kind")), uint32(num(b, "index")));
            bytes32[] memory rest = new bytes32[](1);
            rest[0] = word(b, "content");
            same(b, this.seatDigest(number, rest));
        }
    }

    function test_JobMarketDomain() public {
        IJobMarket c = IJobMarket(placed("JobMarket", address(market)));
        eq(
            c.domainSeparator(),
            vm.parseJsonBytes32(json, "$.domains.JobMarket.separator"),
            "the domain of all off-chain messages"
        );
    }

    function test_SlotEviction() public {
        IJobMarket c = IJobMarket(placed("JobMarket", address(market)));
        for (uint256 i = 0; i < CASES; ++i) {
            string memory b = path("SlotEviction", i);
            same(
                b,
                c.evictionDigest(
                    num(b, "jobId"),
                    uint32(num(b, "slot")),
                    uint32(num(b, "nonce")),
                    uint64(num(b, "deadline"))
                )
            );
        }
    }
}
